"""A test's changes to its PostgreSQL database do not reach the next test, which may take that database over."""

from contextlib import closing

import pytest

from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import PostgreSqlBank


@pytest.mark.parametrize(
    ("change", "is_reused"),
    [
        ("CREATE TABLE more (number INT)", True),
        ("CREATE PUBLICATION reports FOR ALL TABLES", False),
        ("ALTER DATABASE {} SET default_transaction_isolation = 'serializable'", False),
        ("ALTER TABLE accounts ADD CHECK (amount > 0)", False),
    ],
)
def test_database_is_reused_only_if_it_can_be_restored(
    postgresql: DatabaseServer, change: str, is_reused: bool
) -> None:
    with closing(PostgreSqlBank(postgresql)) as first:
        first.sql(change.format(first.database))
    with closing(PostgreSqlBank(postgresql)) as second:
        assert (second.database == first.database) == is_reused
