"""A dead instance's transaction is ended, and no other."""

import gc
import os
import subprocess
import sys
import threading
import time
from contextlib import closing
from typing import Any

import pymongo
import pytest

from raftcoord import TxId, Vote
from raftcoord.participants.mongodb import sessions
from tests.participants.mongodb.support import Scripted, Server, counter, in_thread, increment
from tests.support.until import until

STOCK = {"participant": "stock"}

DIES = """
import os, sys
from tests.participants.mongodb.support import Scripted, increment
Scripted("stock", sys.argv[1]).vote(lambda db: (increment(db), os.kill(os.getpid(), 9)))
"""

FORKS = """
import os, sys, threading
from tests.participants.mongodb.support import Scripted, increment
participant = Scripted("stock", sys.argv[1])
assert participant.vote(increment)
if not os.fork():
    vote = participant.vote(increment)
    has_heartbeat = any("heartbeat" in each.name for each in threading.enumerate())
    participant.close()
    os._exit(not (vote and has_heartbeat))
assert os.wait()[1] == 0
assert participant.vote(increment)
"""


def wait_for_heartbeats(server: Server, count: int) -> None:
    def most() -> int:
        return int(max(server.db.raftcoord_instances.distinct("beats", STOCK), default=0))

    goal = most() + count
    until(lambda: most() >= goal)


@pytest.mark.parametrize("heartbeat_s", [0.1, pytest.param(None, marks=pytest.mark.nightly)])
def test_restart_ends_the_killed_transaction_without_a_request(
    heartbeat_s: float | None, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "_HEARTBEAT_S", heartbeat_s or sessions._HEARTBEAT_S)
    increment(server.db)
    assert subprocess.run([sys.executable, "-c", DIES, server.url], check=False).returncode == -9
    assert server.admin.command("serverStatus")["transactions"]["currentOpen"] == 1
    (dead,) = server.db.raftcoord_instances.distinct("_id", STOCK)
    with closing(Scripted("stock", server.url)):
        with pymongo.timeout(20):  # the server would abort the transaction after 60 s
            increment(server.db)
        until(lambda: not server.db.raftcoord_instances.find_one(dead))
    assert counter(server.db) == 2


@pytest.mark.slow("it waits for heartbeats")
def test_slow_function_and_application_transaction_survive_a_server_pause(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "_HEARTBEAT_S", 0.15)
    server.db.items.insert_one({})
    calls = []

    def slow(db: Any) -> None:
        calls.append(db)
        increment(db)
        in_thread(wait_for_heartbeats, server, 5)
        server.suspend()
        time.sleep(0.8)
        server.resume()
        in_thread(wait_for_heartbeats, server, 3)

    with pymongo.MongoClient[Any](server.url) as client:
        with closing(Scripted("stock", client.shop)) as stopped:
            assert stopped.vote(increment)
        server.db.raftcoord_instances.insert_one(
            {"participant": "stock", "database": "shop", "beats": 1, "sessions": []}
        )
        with (
            client.start_session() as session,
            session.start_transaction(),
            closing(Scripted("stock", client.shop)) as participant,
            closing(Scripted("stock", server.url)),
        ):
            client.shop.items.insert_one({}, session=session)
            assert participant.vote(slow) == Vote.yes()
            until(lambda: server.db.raftcoord_instances.count_documents(STOCK) == 2)
    assert (len(calls), counter(server.db), server.db.items.count_documents({})) == (1, 2, 2)


def test_instance_that_is_mistaken_for_dead_repeats_the_function(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "_HEARTBEAT_S", 0.05)
    with closing(Scripted("stock", server.url)) as participant, closing(Scripted("stock", server.url)):
        participant._get_sessions().close()
        calls = []

        def stall(db: Any) -> None:
            calls.append(db)
            increment(db)
            if len(calls) == 1:
                in_thread(increment, server.db)  # waits until the transaction is ended

        assert participant.vote(stall) == Vote.yes()
    assert (len(calls), counter(server.db)) == (2, 2)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_forked_process_has_its_own_sessions(server: Server) -> None:
    subprocess.run([sys.executable, "-c", FORKS, server.url], check=True, timeout=60)
    assert counter(server.db) == 3
    assert len(server.db.raftcoord_instances.distinct("sessions", STOCK)) == 2


@pytest.mark.parametrize("given", ["db", "url"])
def test_close_leaves_no_thread(given: str, server: Server) -> None:
    before = set(threading.enumerate())
    with closing(Scripted("stock", getattr(server, given))) as participant:
        assert participant.prepare(TxId.new(), None)
    assert not [each for each in set(threading.enumerate()) - before if "pymongo" not in each.name]
    until(lambda: set(threading.enumerate()) <= before, "PyMongo's threads to end")


def test_heartbeat_ends_with_a_participant_that_was_not_closed(server: Server) -> None:
    before = set(threading.enumerate())
    assert Scripted("stock", server.db).vote(increment)
    gc.collect()
    until(lambda: set(threading.enumerate()) <= before)
