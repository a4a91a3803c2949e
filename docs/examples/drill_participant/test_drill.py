"""Kill leaders and participants under load, and check the participants' data: pytest -s test_drill.py.

The test runs three nodes and your participants in a temporary directory. Give the participants disposable data.
"""

import os
import random
import sqlite3
import subprocess
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest

import raftcoord

# -- Change this part for your participants.

PROGRAM = Path(__file__).with_name("account.py")
# Each command serves one participant. It runs in a temporary directory, with RAFTCOORD_CONFIG set.
COMMANDS = {name: [sys.executable, PROGRAM, name] for name in ("alice", "bob")}
ROUNDS = 2  # each kills the leader and the next participant


def make_payloads():
    """Return one request. One participant must refuse some requests, so that the others run `cancel`.

    If you have only one participant, keep an account for that purpose.
    """
    payer, payee = random.sample(list(COMMANDS), 2)
    cents = random.randint(1, 50)
    if random.random() < 0.3:
        return {payer: -cents, payee: -1_000_000}
    return {payer: -cents, payee: cents}


def check_invariant(committed):
    """Compare the participants' data with the payloads of the committed requests."""
    for name in COMMANDS:
        with closing(sqlite3.connect(f"{name}.db")) as db:
            (balance,) = db.execute("SELECT cents FROM account").fetchone()
        expected = 1000 + sum(payloads[name] for payloads in committed)
        assert balance == expected, f"{name} has {balance} cents instead of {expected}"
        assert balance >= 0


# -- The rest works for any participant.

CALLERS = 4
REQUESTS_BETWEEN_KILLS = 25
TIME_LIMIT_S = 120  # for one request, and for the requests between two kills


def run_command(*arguments):
    subprocess.run(["raftcoord", *arguments], check=True, stdout=subprocess.DEVNULL)


@pytest.fixture
def participants(tmp_path, monkeypatch):
    """Start the nodes and the participants. Provide the participants' processes, keyed by name."""
    for variable in list(os.environ):
        if variable.startswith("RAFTCOORD_"):  # it may name a real cluster
            monkeypatch.delenv(variable)
    monkeypatch.setenv("RAFTCOORD_CONFIG", str(tmp_path / "cluster.yaml"))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.chdir(tmp_path)
    run_command("init", "--nodes", "3", "--name", "drill")
    processes = {}
    try:
        run_command("up", "-d")
        for name, command in COMMANDS.items():
            processes[name] = subprocess.Popen(command)
        yield processes
    finally:
        for process in processes.values():
            process.kill()
            process.wait()
        run_command("down")


def submit(client, request):
    """Repeat a request until it has a final outcome. Its key makes that safe."""
    deadline = time.monotonic() + TIME_LIMIT_S
    while time.monotonic() < deadline:
        with suppress(raftcoord.Unavailable, raftcoord.Overloaded, raftcoord.InDoubt):
            return client.submit(**request, wait="completed")
        time.sleep(0.1)
    return client.submit(**request, wait="completed")  # this time, an error fails the test


def send_requests(client, results, stop):
    while not stop.is_set():
        request = {"payloads": make_payloads(), "key": f"drill {uuid.uuid4()}", "created_ms": int(time.time() * 1000)}
        results.append((request, submit(client, request)))
        stop.wait(0.02)


def wait_for_requests(results, callers):
    count = len(results) + REQUESTS_BETWEEN_KILLS
    deadline = time.monotonic() + TIME_LIMIT_S
    while len(results) < count:
        for caller in callers:
            if caller.done():
                caller.result()  # raises the caller's exception
        assert time.monotonic() < deadline, "the requests do not finish; see the participants' output"
        time.sleep(0.05)


def crash_and_restart_leader():
    run_command("node", "kill", "leader")
    run_command("up", "-d")


def crash_and_restart_participant(participants, name):
    participants[name].kill()
    participants[name].wait()
    participants[name] = subprocess.Popen(COMMANDS[name])


def test_invariant_survives_kills(participants):
    names = list(participants)
    results = []
    stop = threading.Event()
    with raftcoord.Client.from_env() as client, ThreadPoolExecutor(CALLERS) as pool:
        callers = [pool.submit(send_requests, client, results, stop) for _ in range(CALLERS)]
        try:
            wait_for_requests(results, callers)
            for number in range(ROUNDS):
                crash_and_restart_leader()
                wait_for_requests(results, callers)
                crash_and_restart_participant(participants, names[number % len(names)])
                wait_for_requests(results, callers)
        finally:
            stop.set()
        for caller in callers:
            caller.result()

        # A call may have returned while a participant was down. Its repeat waits for that participant.
        for request, outcome in results:
            assert submit(client, request).txid == outcome.txid

    committed = [request["payloads"] for request, outcome in results if outcome]
    print(f"{len(committed)} of {len(results)} requests committed; killed {ROUNDS} leaders and {ROUNDS} participants")
    check_invariant(committed)
    assert 0 < len(committed) < len(results), "the drill needs both committed and refused requests"
