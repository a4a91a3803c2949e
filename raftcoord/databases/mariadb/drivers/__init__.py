"""The sessions of the drivers for MariaDB and MySQL. Importing a module does not import its driver.

XA statements are allowed at any point, so the drivers need no special handling. When autocommit is off, a query outside
of a branch starts a transaction, and ``clean`` ends it.
"""
