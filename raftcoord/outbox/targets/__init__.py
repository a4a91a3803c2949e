"""The built-in adapters, one module per target."""
