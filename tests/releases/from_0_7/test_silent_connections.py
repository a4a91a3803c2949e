"""Servers end silent sessions, and those limits end nothing that succeeds on 0.7.0."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

import pytest

from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import PostgreSqlBank
from tests.databases.pooler import Pooler
from tests.releases.from_0_7.silent_programs import (
    NAMES,
    SETTINGS,
    batch_keeps_settings,
    connect_without_access_to_settings,
    leaves_settings,
    read_in_confirm,
    slow_confirm,
    slow_transaction,
)
from tests.support.until import until

if TYPE_CHECKING:
    from tests.releases.pairs import Pair

pytestmark = pytest.mark.nightly


def test_participant_has_server_limits(pair: Pair, postgresql: DatabaseServer, mariadb: DatabaseServer) -> None:
    pair.changed(read_in_confirm, postgresql, "", "SHOW tcp_user_timeout", before=[["0"]], now=[["62000"]])
    pair.changed(read_in_confirm, mariadb, "", "SELECT @@wait_timeout", before=[[28800]], now=[[62]])


@pytest.mark.parametrize("server", ["postgresql", "mariadb", "mysql"])
def test_slow_function_succeeds(pair: Pair, request: pytest.FixtureRequest, server: str) -> None:
    pair.same(slow_confirm, request.getfixturevalue(server), "sleep", float("inf"), result=[1])


def test_paused_stream_succeeds(pair: Pair, postgresql: DatabaseServer) -> None:
    pair.same(slow_confirm, postgresql, "pause_stream", 60, result=[500])
    pair.same(slow_transaction, postgresql, {"key": "k", "timeout": 60}, result=[500, 1])


def test_long_batch_has_no_limit(pair: Pair, postgresql: DatabaseServer) -> None:
    pair.same(slow_transaction, postgresql, {}, result=[500, 1])
    pair.same(batch_keeps_settings, postgresql, result=True)


def test_own_settings_win(pair: Pair, postgresql: DatabaseServer, mariadb: DatabaseServer) -> None:
    own = ["9000", "600", "77", "8s"]
    options = "?options=" + "%20".join(f"-c{name}%3D{value}" for name, value in zip(NAMES, own, strict=True))
    pair.same(read_in_confirm, postgresql, options, SETTINGS, result=[own])
    options = "?init_command=SET%20wait_timeout%3D600"
    pair.same(read_in_confirm, mariadb, options, "SELECT @@wait_timeout", result=[[600]])


def test_no_setting_stays_on_a_connection_or_in_a_pooler(pair: Pair, postgresql: DatabaseServer) -> None:
    pair.same(leaves_settings, postgresql, result=True)
    with closing(PostgreSqlBank(postgresql)) as bank, closing(Pooler(postgresql)) as pooler:
        until(pooler.is_ready, "PgBouncer accepts connections")
        pair.same(leaves_settings, pooler.url(bank.database), result=True)


def test_server_can_refuse_the_settings(pair: Pair, postgresql: DatabaseServer) -> None:
    pair.same(connect_without_access_to_settings, postgresql, result="0")
