"""A participant sends mail as "Publish from a participant" in docs/guides/outbox.md describes."""

import json
import os
import shlex
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord import testing
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from tests.outbox.targets import Hook
from tests.participants.manual.transfers import query
from tests.support.pages import block
from tests.support.paths import ROOT
from tests.support.shell import PROGRAM
from tests.support.until import until

pytestmark = pytest.mark.cluster

WITH_SESSIONS = """
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from raftcoord.outbox import put, put_async
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.serve import serve
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase
from seats import Order, Seats

RESERVE = text("INSERT INTO seats VALUES (:seat, :guest, 0)")
CONFIRM = text("UPDATE seats SET sold = 1 WHERE seat = :seat")
CANCEL = text("DELETE FROM seats WHERE seat = :seat")

class SessionSeats(DatabaseParticipant):
    payload = Order
    schema = Seats.schema

    {define} reserve(self, {session}, order):
        {execute}(RESERVE, vars(order))

    {define} confirm(self, {session}, order):
        {execute}(CONFIRM, vars(order))
        {put}

    {define} cancel(self, {session}, order):
        {execute}(CANCEL, vars(order))

serve(lambda: SessionSeats("seats", SqlAlchemyDatabase({sessions})), "seats")
"""


class Refusing(DatabaseParticipant):
    """Votes no when the other participant has reserved its seat."""

    def reserve(self, connection: Any, url: str) -> None:
        until(lambda: "B2" in query(url, "SELECT seat FROM seats"), "the seat is reserved")
        raise VoteNo("card declined")

    def confirm(self, connection: Any, url: str) -> None:
        pass

    def cancel(self, connection: Any, url: str) -> None:
        pass


def read_guide_file(name: str) -> str:
    guide = (ROOT / "docs/guides/participants.md").read_text()
    return guide.split(f"```python\n# {name}\n")[1].partition("```")[0]


def write_programs(directory: Path, kind: str) -> None:
    """Write the guide's seats.py, and a run_seats.py whose ``confirm`` has the page's line."""
    seats = read_guide_file("seats.py")
    if kind == "url":
        confirm = "    def confirm(self, connection, order):\n"
        seats = "from raftcoord.outbox import put\n" + seats.replace(confirm, f"{confirm}        {block('python put')}")
        program = read_guide_file("run_seats.py")
    elif kind == "sessionmaker":
        program = WITH_SESSIONS.format(
            define="def",
            session="connection",
            execute="connection.execute",
            put=block("python put"),
            sessions='sessionmaker(create_engine("sqlite:///seats.db"))',
        )
    else:
        program = WITH_SESSIONS.format(
            define="async def",
            session="session",
            execute="await session.execute",
            put=block("python put").replace("put(connection", "await put_async(session"),
            sessions='async_sessionmaker(create_async_engine("sqlite+aiosqlite:///seats.db"))',
        )
    (directory / "seats.py").write_text(seats)
    (directory / "run_seats.py").write_text(program)


def start(stack: ExitStack, command: list[str], environment: dict[str, str]) -> None:
    """Start a program, and wait until it is ready."""
    process = stack.enter_context(subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True))
    stack.callback(process.kill)
    assert process.stdout is not None
    assert "ready" in process.stdout.readline()


@pytest.mark.parametrize("kind", ["url", "sessionmaker", "async_sessionmaker"])
def test_only_committed_orders_send_mail(kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_programs(tmp_path, kind)
    url = f"sqlite:///{tmp_path}/seats.db"
    with ExitStack() as stack:
        hook = stack.enter_context(closing(Hook()))
        cluster = stack.enter_context(testing.cluster())
        cluster.serve(lambda: Refusing("cards", f"sqlite:///{tmp_path}/cards.db"), "cards")
        assert cluster.config.path is not None
        start(stack, [sys.executable, "run_seats.py"], os.environ | {"RAFTCOORD_CONFIG": str(cluster.config.path)})

        (tmp_path / "cluster.yaml").write_text(cluster.config.path.read_text())  # as after `raftcoord init`
        commands = block("sh", "export RAFTCOORD_RESOURCES=seats=").replace(":8025/", f":{hook.port}/")
        export, init, relay = (shlex.split(line)[1:] for line in commands.splitlines())
        name, _, value = export[0].partition("=")
        separate_shell = os.environ | {name: value}
        subprocess.run([*PROGRAM, *init], env=separate_shell, check=True)
        start(stack, [*PROGRAM, *relay], separate_shell)

        client = cluster.client()

        def book(seat: str, **others: str) -> bool:
            payloads = {"seats": {"seat": seat, "guest": "alice"}, **others}
            return client.submit(payloads, timeout=30, wait="completed").committed

        assert book("A1")
        assert not book("A1")
        assert not book("B2", cards=url)
        assert book("C3")

        # Messages with the same key arrive in order, so a wrong one would precede the last.
        until(lambda: any(b"C3" in body for _, _, body in hook.got), "the last message arrives")
        until(lambda: not query(url, "SELECT 1 FROM rc_outbox"), "the outbox is empty")
        received = [(path, headers["Raftcoord-Key"], json.loads(body)) for path, headers, body in hook.got]
        assert received == [("/send", "alice", {"seat": "A1"}), ("/send", "alice", {"seat": "C3"})]
