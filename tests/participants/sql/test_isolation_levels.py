"""In MariaDB and MySQL, a participant's functions run at the isolation level that the user has chosen."""

from contextlib import closing
from typing import Any
from urllib.parse import quote, urlsplit

import pymysql
import pytest
import sqlalchemy as sa

import raftcoord
from raftcoord._internal.env import wall_ms
from raftcoord.databases import drivers
from raftcoord.databases.protocols import SqlError
from raftcoord.databases.session import execute
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Prepare
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId
from tests.databases.banks import new_database
from tests.participants.seat_participant import rows
from tests.participants.sql.two_instances import LEVELS, create_tables, run
from tests.participants.sqlalchemy.stacks import STACKS

SET_LEVEL = "SET SESSION TRANSACTION ISOLATION LEVEL {}"
BALANCE = "SELECT balance FROM account WHERE id = 1"


class Probe(DatabaseParticipant):
    """Returns the level of its transaction, as another program's write shows it. The payload is a level to select."""

    url = ""

    def reserve(self, db: Any, level: str | None) -> dict[str, str]:
        if level:
            run(db, SET_LEVEL.format(level))
        before = run(db, BALANCE)
        with closing(drivers.connect(self.url)) as other:
            try:
                execute(other, f"{BALANCE} FOR UPDATE NOWAIT", reads=True)
            except SqlError:
                return {"level": "SERIALIZABLE"}
            execute(other, "UPDATE account SET balance = balance + 1")
        return {"level": "REPEATABLE READ" if run(db, BALANCE) == before else "READ COMMITTED"}

    def confirm(self, db: Any, level: str | None) -> None: ...

    def cancel(self, db: Any, level: str | None) -> None: ...


@pytest.fixture(params=["mariadb", "mysql"])
def url(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    url = create_tables(request.getfixturevalue(request.param).create_database(new_database()))
    monkeypatch.setattr(Probe, "url", url)
    return url


def find_level(probe: Probe, selected: str | None = None) -> str:
    with closing(probe):
        txid = TxId.new()
        ((_, vote),) = probe.run([Prepare(txid, selected, wall_ms() + 60_000)])
        probe.commit(txid)
    return str(vote.result["level"])


def test_stock_server_gives_read_committed(url: str) -> None:
    assert find_level(Probe("probe", url)) == "READ COMMITTED"
    assert find_level(Probe("probe", url, configure=lambda db: run(db, "DO 1"))) == "READ COMMITTED"
    assert find_level(Probe("probe", f"{url}?init_command=DO+1")) == "READ COMMITTED"


@pytest.mark.parametrize("level", LEVELS)
def test_level_of_configure_applies(url: str, level: str) -> None:
    assert find_level(Probe("probe", url, configure=lambda db: run(db, SET_LEVEL.format(level)))) == level


@pytest.mark.parametrize("level", LEVELS)
def test_level_of_init_command_applies(url: str, level: str) -> None:
    assert find_level(Probe("probe", f"{url}?init_command={quote(SET_LEVEL.format(level))}")) == level


def test_init_command_cannot_turn_autocommit_off(url: str) -> None:
    Probe("probe", f"{url}?init_command=SET+autocommit%3D0").close()
    assert rows(url, "SELECT 1 FROM raftcoord_participants")


def test_level_of_login_function_applies(url: str) -> None:
    parts = urlsplit(url)
    where = {"host": parts.hostname, "port": parts.port, "user": parts.username, "database": parts.path[1:]}
    own_url = f"{url}?connect_timeout=9"
    raftcoord.connect_with(own_url, lambda: pymysql.connect(**where, init_command=SET_LEVEL.format("SERIALIZABLE")))
    assert find_level(Probe("probe", own_url)) == "SERIALIZABLE"


def test_read_uncommitted_is_raised_to_read_committed(url: str) -> None:
    probe = Probe("probe", url, configure=lambda db: run(db, SET_LEVEL.format("READ UNCOMMITTED")))
    with closing(probe), closing(drivers.connect(url)) as other:
        row = f"'probe', '{TxId.new()}', 'prepared', 0, ''"
        execute(other, "START TRANSACTION", f"INSERT INTO raftcoord_branches VALUES ({row})")
        assert not probe.prepared()


@pytest.mark.slow("it starts a server")
def test_default_of_server_applies(own_mariadb: DatabaseServer, monkeypatch: pytest.MonkeyPatch) -> None:
    url = create_tables(own_mariadb.create_database(new_database()))
    monkeypatch.setattr(Probe, "url", url)
    rows(url, "SET GLOBAL TRANSACTION ISOLATION LEVEL SERIALIZABLE")
    try:
        assert find_level(Probe("probe", url)) == "SERIALIZABLE"
        lower = SET_LEVEL.format("READ COMMITTED")
        assert find_level(Probe("probe", url, configure=lambda db: run(db, lower))) == "READ COMMITTED"
    finally:
        rows(url, "SET GLOBAL TRANSACTION ISOLATION LEVEL REPEATABLE READ")


@pytest.mark.parametrize("level", LEVELS)
def test_level_that_function_selects_applies_to_its_first_call(url: str, level: str) -> None:
    assert find_level(Probe("probe", url), level) == level


@pytest.mark.parametrize("orm", ["sqlalchemy", "async"])
def test_level_that_function_selects_applies_with_sqlalchemy(url: str, orm: str) -> None:
    stack = STACKS[orm]()
    stack.connect(url, poolclass=sa.NullPool)
    assert find_level(stack.adapt(Probe)("probe", stack.make_adapter()), "SERIALIZABLE") == "SERIALIZABLE"


@pytest.mark.parametrize("url", ["mariadb"], indirect=True)
@pytest.mark.parametrize("shares", [False, True])
def test_each_call_gets_its_own_level(url: str, shares: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Probe, "share_transactions", shares)
    levels = ["READ COMMITTED", "REPEATABLE READ", "READ COMMITTED", "SERIALIZABLE"]
    with closing(Probe("probe", url)) as probe:
        replies = probe.run([Prepare(TxId.new(), level, wall_ms() + 60_000) for level in levels])
    assert [vote.result["level"] for _, vote in replies] == levels


@pytest.mark.parametrize("url", ["mysql"], indirect=True)
@pytest.mark.parametrize("locks_rows", [False, True])
def test_level_that_only_a_later_call_selects_is_reported_and_then_applies(
    url: str, locks_rows: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """MySQL would need a round trip to check every call before its commit."""
    monkeypatch.setattr(Probe, "locks_rows", locks_rows)
    with closing(Probe("probe", url)) as probe:
        assert probe.prepare(TxId.new(), None)
        assert probe.prepare(missed := TxId.new(), "SERIALIZABLE")
        assert f"transaction {missed}: a function of participant probe has selected an isolation level" in caplog.text
        levels = [probe.prepare(TxId.new(), each).result["level"] for each in LEVELS]
    assert levels == list(LEVELS)
