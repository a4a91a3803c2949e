"""Commit protocols as tables. Each file describes one protocol with its source, its guarantees and their limits."""
