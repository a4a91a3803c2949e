"""Integrations with web frameworks, ORMs and transaction managers."""
