"""The tests of the background processes use the banks of tests/databases."""

from tests.databases.conftest import pg

__all__ = ["pg"]
