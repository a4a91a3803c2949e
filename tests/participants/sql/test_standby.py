"""A participant replies only when the synchronous standby of its database has the branch."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest

from raftcoord.databases import drivers
from raftcoord.databases.postgresql import DATABASE
from raftcoord.participants.interface.outages import DatabaseBusy
from raftcoord.participants.sql import commits, connection_check, connections
from raftcoord.participants.steps import DatabaseStep, RemoteStep
from raftcoord.types import TxId, Vote
from tests.support.standby import Pair, hung, primary_and_standby, query
from tests.support.until import until

pytestmark = pytest.mark.slow("two servers are started, and the standby is restarted")
nightly = pytest.mark.nightly


@pytest.fixture(scope="module")
def pair(postgresql: Any) -> Iterator[Pair]:
    """A step whose database role has synchronous commit and warnings disabled."""
    with primary_and_standby() as made:
        query(made.primary, "ALTER ROLE postgres SET client_min_messages = error")
        query(made.primary, "ALTER ROLE postgres SET synchronous_commit = local")
        yield made


class Functions:
    calls = 0

    def do(self, _: Any, payload: Any) -> None:
        self.calls += 1

    def undo(self, _: Any, payload: Any, result: Any) -> None:
        pass


class Local(Functions, DatabaseStep):
    pass


class Remote(Functions, RemoteStep):
    pass


def interrupted(pair: Pair, how: str, work: Callable[[], Any], meanwhile: Callable[[], bool] = lambda: True) -> Any:
    """Stop the standby and interrupt ``work``'s wait for it. ``work`` must then wait again until it restarts."""
    pair.standby.kill()
    with ThreadPoolExecutor(1) as thread:
        try:
            done = thread.submit(work)
            (first,) = until(lambda: pair.waiting() or (done.done() and [0]))
            assert not done.done(), "it did not wait for the standby"
            query(pair.primary, f"SELECT pg_{how}_backend({first})")
            until(lambda: done.done() or set(pair.waiting()) - {first})
            assert not done.done(), "it took the commit on the primary for a durable one"
            assert meanwhile()
        finally:
            pair.standby.start()
        return done.result()


@pytest.mark.parametrize(
    ("kind", "how", "driver"),
    [
        (Local, "terminate", "psycopg"),
        (Remote, "cancel", "psycopg"),
        pytest.param(Local, "cancel", "psycopg2", marks=nightly),
        pytest.param(Local, "cancel", "pg8000", marks=nightly),
        pytest.param(Remote, "terminate", "psycopg", marks=nightly),
    ],
)
def test_interrupted_standby_wait_is_retried(
    pair: Pair, kind: Any, how: str, driver: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (chosen,) = [each for each in DATABASE.drivers if each.name == driver]
    monkeypatch.setattr(drivers, "connect", chosen.session_class().connect)
    txid = TxId.new()
    with closing(kind("step", pair.primary.url())) as step:
        calls_before_the_record = 1 if kind is Local else 0
        vote = interrupted(pair, how, lambda: step.prepare(txid, {}), lambda: step.calls == calls_before_the_record)
        assert (vote, step.calls) == (Vote.yes(), 1)
        interrupted(pair, how, lambda: step.abort(txid))
        assert not step.prepared()


class Impatient(Local):
    outcome_timeout = 1.5


@pytest.fixture
def impatient(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> Iterator[Impatient]:
    """A step that gives up the COMMIT of an abort after 1.5 s."""
    monkeypatch.setattr(commits, "STATEMENT_TIMEOUT_S", 1.5)
    monkeypatch.setattr(connection_check, "_STALLED_S", 1.0)
    with closing(Impatient("step", pair.primary.url())) as step:
        yield step


def test_lost_standby_leaves_one_session_for_each_thread(pair: Pair, impatient: Impatient) -> None:
    pair.standby.kill()
    try:
        for _ in range(3):
            with pytest.raises(DatabaseBusy, match=r"waiting for a synchronous standby \(synchronous_standby_names: "):
                impatient.abort(TxId.new())
        assert len(pair.waiting()) == 1
        assert "standby" in impatient.state_trouble()
    finally:
        pair.standby.start()
    with ThreadPoolExecutor(1) as sweeps:
        until(lambda: sweep_finds_no_trouble(impatient, sweeps), "the end of the outage")
    impatient.abort(TxId.new())


def sweep_finds_no_trouble(step: Impatient, thread: ThreadPoolExecutor) -> bool:
    thread.submit(step.prepared).result()
    return not step.state_trouble()


def test_retries_open_no_connections_while_commits_are_waiting(
    pair: Pair, impatient: Impatient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_check, "_STALLED_PAUSE_S", 600.0)
    opened = []
    connect = drivers.connect
    monkeypatch.setattr(drivers, "connect", lambda url: opened.append(url) or connect(url))
    pair.standby.kill()
    try:
        for _ in range(3):
            with pytest.raises(DatabaseBusy, match="standby"):
                impatient.abort(TxId.new())
    finally:
        pair.standby.start()
    assert len(opened) == 1


def test_later_commits_of_a_slow_standby_are_no_outage(pair: Pair, impatient: Impatient) -> None:
    pair.standby.kill()
    with ThreadPoolExecutor(1) as other_program:
        try:
            with pytest.raises(DatabaseBusy):
                impatient.abort(TxId.new())
            (given_up,) = pair.waiting()
            other_program.submit(query, pair.primary, "SET synchronous_commit = on; CREATE TABLE later ()")
            long_waits = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND now() - query_start > '1.5 s'"
            until(lambda: len(query(pair.primary, long_waits)) == 2)
            query(pair.primary, f"SELECT pg_terminate_backend({given_up})")
            until(lambda: given_up not in pair.waiting())
            with ThreadPoolExecutor(1) as sweeps:
                until(lambda: sweep_finds_no_trouble(impatient, sweeps), "the end of the outage")
        finally:
            pair.standby.start()


@nightly
def test_participant_fails_over_from_hung_primary(postgresql: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "STATEMENT_TIMEOUT_S", 2.0)
    txid = TxId.new()
    with primary_and_standby() as pair, closing(Local("step", pair.url())) as step:
        assert step.prepare(txid, {})
        with hung(pair.primary):
            pair.promote()
            step.commit(txid)
        assert query(pair.standby, "SELECT state FROM raftcoord_branches") == [("committed",)]
