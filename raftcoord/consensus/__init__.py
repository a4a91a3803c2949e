"""Raft consensus, built on a patched, externally driven PySyncObj. No other package imports pysyncobj."""
