"""The sessions of the drivers for PostgreSQL. Importing a module does not import its driver.

All but asyncpg start a transaction before the first statement, unless the connection is in autocommit mode. So a
statement that must not run in a transaction needs autocommit for that moment.
"""
