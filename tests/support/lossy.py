"""Gives a running server a setting that can lose commits. Use a server that no other worker shares."""

from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest

from raftcoord.databases import drivers
from raftcoord.databases.session import execute
from raftcoord.tools.database_servers import DatabaseServer
from tests.support.until import until

KINDS = ["postgresql", "mariadb", pytest.param("mysql", marks=pytest.mark.nightly)]
"""The kinds of server that have a fixture ``own_KIND``."""


@contextmanager
def lossy(server: DatabaseServer, setting: str = "") -> Iterator[str]:
    """Turn off ``setting``, or the syncing of commits, for the duration of the block. Yields the setting's name."""
    usual = "fsync" if server.database.name == "postgresql" else "innodb_flush_log_at_trx_commit"
    setting = setting or usual
    try:
        _change(server, setting, is_on=False)
        yield setting
    finally:
        _change(server, setting, is_on=True)


def _change(server: DatabaseServer, setting: str, *, is_on: bool) -> None:
    def read_in_new_session() -> object:
        with closing(drivers.connect(server.url())) as new:
            return execute(new, f"SELECT current_setting('{setting}')::bool", reads=True).rows[0][0]

    with closing(drivers.connect(server.url())) as session:
        if server.database.name != "postgresql":
            execute(session, f"SET GLOBAL {setting} = {int(is_on)}")
            return
        execute(session, f"ALTER SYSTEM RESET {setting}" if is_on else f"ALTER SYSTEM SET {setting} = off")
        execute(session, "SELECT pg_reload_conf()")
    # The server signals the open sessions before it starts another.
    until(lambda: read_in_new_session() is is_on, "the server has reloaded its settings")
