"""Runs branches in PostgreSQL, MariaDB, MySQL and SQLite, on the application's own connections."""
