"""Kills the documented idempotent consumers before each of their steps, and then compares the results.

    python -m tests.testing.page_kills [--kills 200] [--dir DIRECTORY]

The programs take messages from a queue. Before each run there is new input. The program is killed before its first
step, then before its second, and so on. After each kill it starts again and must empty the queue. Each run is a forked
process, because starting Python would take most of the time.
"""

import itertools
import os
import random
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from raftcoord import Client, TxId, testing
from raftcoord.client.transport.thread_requests import ThreadRequests
from raftcoord.client.txn.io import ThreadIO
from raftcoord.participants.sqlite import SqliteParticipant
from tests.support import forking
from tests.support.kill_harness import Tell, main
from tests.support.pages import block
from tests.support.paths import ROOT, program_environment
from tests.support.until import until

PAGE = ROOT / "docs" / "guides" / "steps.md"
AMOUNT = 10
START = 1_000_000
TABLES = {
    "billing": f"CREATE TABLE accounts (name, amount); INSERT INTO accounts VALUES ('alice', {START});",
    "orders": "CREATE TABLE orders (message, amount);",
}
KINDS = ("databases", "participants")


class Message:
    """A file, which the acknowledgement deletes."""

    amount = AMOUNT
    customer = "alice"

    def __init__(self, file: Path) -> None:
        self._file = file
        self.id = file.name
        self.created_ms = file.stat().st_mtime_ns // 1_000_000
        self.text = file.read_text()

    def ack(self) -> None:
        self._file.unlink()


class Pool:
    """A connection pool of one database."""

    def __init__(self, file: Path) -> None:
        self._file = file

    def connection(self) -> closing[sqlite3.Connection]:
        return closing(sqlite3.connect(self._file, timeout=0.01))


def consumer(kind: str, directory: Path) -> Callable[..., None]:
    """The program of the page, with SQLite's placeholder."""
    example = ROOT / "docs" / "examples" / "consumer.py"
    program = example.read_text() if kind == "participants" else block(f"python consume {kind}")
    names: dict[str, Any] = {f"{name}_pool": Pool(directory / name) for name in ("billing", "orders")}
    sys.path.append(str(ROOT / "docs" / "examples"))  # the consumer imports set_aside.py
    exec(compile(program.replace("%s", "?"), str(PAGE), "exec"), names)
    consume: Callable[..., None] = names["consume"]
    return consume


def kill_before(step: int) -> None:
    """Kill the process before or during step number ``step`` of the program: a line, a commit or a
    request. 0: never.
    """
    steps = itertools.count(1)
    die = partial(os.kill, os.getpid(), signal.SIGKILL)

    def reached() -> None:
        if next(steps) == step:
            die()

    def trace(frame: Any, event: str, _: object) -> Any:
        if frame.f_code.co_filename != str(PAGE):
            return None
        if event == "line":
            reached()
        return trace

    def counting(step_of_database: Any) -> Any:
        async def counted(*arguments: Any) -> Any:
            reached()
            return await step_of_database(*arguments)

        return counted

    carry: Any = ThreadRequests._execute

    async def asked(requests: ThreadRequests, wanted: Any) -> Any:
        reached()
        is_last = next(steps) == step
        if is_last:
            threading.Timer(random.uniform(0.0, 0.005), die).start()
        answer = await carry(requests, wanted)
        if is_last:
            time.sleep(10)  # noqa: ASYNC251 - no loop runs it
        return answer

    for name in ("run", "start", "finish"):
        setattr(ThreadIO, name, counting(getattr(ThreadIO, name)))
    ThreadRequests._execute = asked  # type: ignore[method-assign]
    sys.settrace(trace)


def run(config: str, consume: Callable[..., None], queue: Path, step: int) -> int:
    """Run it in its own process. Returns how it ended."""
    pid = forking.fork()
    if pid == 0:
        try:
            with Client.from_config(config, grace=0.5) as client:
                kill_before(step)
                consume(client, messages(queue))
                sys.settrace(None)
            os._exit(0)
        except Exception as error:
            print(f"step {step}: {error}", file=sys.stderr, flush=True)
            os._exit(1)
    return os.waitstatus_to_exitcode(forking.wait(pid))


def messages(queue: Path) -> Iterator[Message]:
    return map(Message, sorted(queue.iterdir()))


def kill_at_each_step(kind: str, directory: Path) -> None:
    """Kill the program at each step. Prints the number of messages."""
    queue = directory / "queue"
    queue.mkdir(exist_ok=True)
    config, consume = str(directory / "cluster.yaml"), consumer(kind, directory)
    for step in itertools.count(1):
        (queue / f"message-{time.time_ns()}").write_text(str(TxId.new()))
        if run(config, consume, queue, step) == 0:
            break
        until(lambda: run(config, consume, queue, 0) == 0, "the program empties the queue")
    assert not list(queue.iterdir())
    print(step)


class Paid(NamedTuple):
    """The results of all messages."""

    kills: int
    messages: int


def kill_everywhere(kind: str, directory: Path, kills: int) -> Paid:
    """Kill the program at each step, repeatedly, until there were this many kills. Then compare the balances."""
    directory.mkdir(exist_ok=True)
    for name, script in TABLES.items():
        with closing(sqlite3.connect(directory / name)) as database:
            database.executescript(script)
    resources = {name: f"sqlite:///{directory / name}" for name in TABLES} if kind == "databases" else {}
    killed = messages = 0
    with closing(SqliteParticipant(directory / "bank")) as bank, testing.cluster(resources) as cluster:
        bank.open_accounts_once({"alice": START})
        cluster.serve(bank, "bank")
        shutil.copy(str(cluster.config.path), directory / "cluster.yaml")
        command = [sys.executable, "-m", __spec__.name, "--dir", str(directory), "--run", kind]
        while not messages or killed < kills:
            done = subprocess.run(
                command, env=program_environment(), capture_output=True, text=True, timeout=300, check=False
            )
            assert done.returncode == 0, done.stderr
            steps = int(done.stdout.splitlines()[-1])  # the consumer's log comes first
            messages += steps
            killed += steps - 1
        if kind != "databases":
            left = {"bank": [{"op": "expect", "key": "alice", "amount": START - messages * AMOUNT}]}
            assert cluster.client().submit(left).committed
            return Paid(killed, messages)
        cluster.settle()
    with closing(sqlite3.connect(directory / "billing")) as billing:
        assert billing.execute("SELECT amount FROM accounts").fetchall() == [(START - messages * AMOUNT,)]
    with closing(sqlite3.connect(directory / "orders")) as orders:
        assert orders.execute("SELECT count(*), count(DISTINCT message) FROM orders").fetchall() == [(messages,) * 2]
    return Paid(killed, messages)


def kill_everybody(directory: Path, kills: int, tell: Tell) -> Paid:
    """Kill each program this many times."""
    all_paid = []
    for kind in KINDS:
        all_paid.append(kill_everywhere(kind, directory / kind, kills))
        tell(f"{kind}: {all_paid[-1].kills} kills, {all_paid[-1].messages} messages")
    return Paid(*map(sum, zip(*all_paid, strict=True)))


if __name__ == "__main__":
    main(__doc__, kill_everybody, {kind: partial(kill_at_each_step, kind) for kind in KINDS})
