"""Django finds management commands in this package."""
