"""Servers end silent sessions, and those limits end no slow program."""

from contextlib import closing

import pytest

from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import PostgreSqlBank
from tests.databases.pooler import Pooler
from tests.steps.home.silent_programs import (
    NAMES,
    SETTINGS,
    batch_keeps_settings,
    connect_without_access_to_settings,
    leaves_settings,
    read_in_confirm,
    slow_confirm,
    slow_transaction,
)
from tests.support.new_process import NewProcess
from tests.support.until import until

pytestmark = pytest.mark.nightly


def test_participant_has_server_limits(
    in_new_process: NewProcess, postgresql: DatabaseServer, mariadb: DatabaseServer
) -> None:
    assert in_new_process(read_in_confirm, postgresql, "", "SHOW tcp_user_timeout") == [["62000"]]
    assert in_new_process(read_in_confirm, mariadb, "", "SELECT @@wait_timeout") == [[62]]


@pytest.mark.parametrize("server", ["postgresql", "mariadb", "mysql"])
def test_slow_function_succeeds(in_new_process: NewProcess, request: pytest.FixtureRequest, server: str) -> None:
    assert in_new_process(slow_confirm, request.getfixturevalue(server), "sleep", float("inf")) == [1]


def test_paused_stream_succeeds(in_new_process: NewProcess, postgresql: DatabaseServer) -> None:
    assert in_new_process(slow_confirm, postgresql, "pause_stream", 60) == [500]
    assert in_new_process(slow_transaction, postgresql, {"key": "k", "operation": "pay", "timeout": 60}) == [500, 1]


def test_long_batch_has_no_limit(in_new_process: NewProcess, postgresql: DatabaseServer) -> None:
    assert in_new_process(slow_transaction, postgresql, {}) == [500, 1]
    assert in_new_process(batch_keeps_settings, postgresql) is True


def test_own_settings_win(in_new_process: NewProcess, postgresql: DatabaseServer, mariadb: DatabaseServer) -> None:
    own = ["9000", "600", "77", "8s"]
    options = "?options=" + "%20".join(f"-c{name}%3D{value}" for name, value in zip(NAMES, own, strict=True))
    assert in_new_process(read_in_confirm, postgresql, options, SETTINGS) == [own]
    options = "?init_command=SET%20wait_timeout%3D600"
    assert in_new_process(read_in_confirm, mariadb, options, "SELECT @@wait_timeout") == [[600]]


def test_no_setting_stays_on_a_connection_or_in_a_pooler(
    in_new_process: NewProcess, postgresql: DatabaseServer
) -> None:
    assert in_new_process(leaves_settings, postgresql) is True
    with closing(PostgreSqlBank(postgresql)) as bank, closing(Pooler(postgresql)) as pooler:
        until(pooler.is_ready, "PgBouncer accepts connections")
        assert in_new_process(leaves_settings, pooler.url(bank.database)) is True


def test_server_can_refuse_the_settings(in_new_process: NewProcess, postgresql: DatabaseServer) -> None:
    assert in_new_process(connect_without_access_to_settings, postgresql) == "0"
