"""The programs of the README and the main guides pass mypy and Pyright, and both checkers report mistakes."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.pages import README
from tests.support.paths import ROOT

GUIDES = ("participants", "databases", "redis", "mongodb", "steps", "locks")
CHECKERS = {
    "mypy": ["--config-file=", "--cache-dir=/dev/null", "--check-untyped-defs", "--follow-imports=silent"],
    "pyright": ["--pythonpath", sys.executable],
}
PYMYSQL_STUB = "from typing import Any\n\ndef connect(**options: Any) -> Any: ...\n"
"""PyMySQL ships no types, which mypy would report in the guide on databases."""
PROGRAM = """
import asyncio
import sqlite3
from typing import Any, assert_type

import raftcoord
from raftcoord import DatabaseParticipant as Misplaced  # error
from raftcoord.fastapi import atomic
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.steps import DatabaseStep, RemoteStep

class Seats(DatabaseParticipant):
    def reserve(self, db: sqlite3.Connection, guest: str) -> int: return 1
    def confirm(self, db: sqlite3.Connection, guest: str, seat: int) -> None: pass
    def cancel(self, connection: Any, payload: Any) -> None: pass

class Booking(DatabaseStep):
    def do(self, db: Any, guest: str) -> int: return 1
    def undo(self, db: Any, guest: str, room: int) -> None: pass

class Flight(RemoteStep):
    def do(self, key: raftcoord.TxId, guest: str) -> int: return 1
    def confirm(self, key: raftcoord.TxId, guest: str, ticket: int) -> None: pass
    def undo(self, key: raftcoord.TxId, guest: str, ticket: int | None) -> None: pass

class Unfinished(DatabaseParticipant):
    def reserve(self, db: Any, guest: str) -> None: pass

@raftcoord.transactional
async def buy(tx: raftcoord.AsyncAttempt, cents: int) -> str: return ""

@raftcoord.transactional(attempts=2)
async def sell(tx: raftcoord.AsyncAttempt) -> int: return 1

@atomic()
async def view(item: int) -> str: return ""

async def main(client: raftcoord.AsyncClient, participant: DatabaseParticipant) -> None:
    assert_type(await asyncio.create_task(buy(client, 1)), str)
    assert_type(await asyncio.create_task(sell(client)), int)
    assert_type(await view(1), str)
    participant.cancel(connection=None, payload=None)
    await buy(client, "1")  # error
    print(raftcoord.Clinet)  # error
    Unfinished("a", "sqlite://")  # error
"""


def write_programs(page: Path, directory: Path) -> None:
    """Save the blocks that begin with a file's name. The page's name is a prefix, because names recur across pages."""
    programs = re.findall(r"^```python[^\n]*\n# (\w+)\.py[^\n]*\n(.*?)^```", page.read_text(), re.M | re.S)
    assert programs, page
    own_import = re.compile(rf"^from ({'|'.join(name for name, _ in programs)}) import", re.M)
    for name, code in programs:
        (directory / f"{page.stem}_{name}.py").write_text(own_import.sub(rf"from {page.stem}_\1 import", code))


@pytest.mark.slow("it runs a type checker")
@pytest.mark.parametrize("checker", CHECKERS)
def test_only_the_mistakes_are_reported(checker: str, tmp_path: Path) -> None:
    if checker == "pyright" and shutil.which("node") is None:
        pytest.skip("NOT TESTED: Pyright: it needs Node.js")
    for page in (README, *(ROOT / "docs" / "guides" / f"{name}.md" for name in GUIDES)):
        write_programs(page, tmp_path)
    (tmp_path / "program.py").write_text(PROGRAM)
    (tmp_path / "pymysql.pyi").write_text(PYMYSQL_STUB)
    environment = os.environ | {"PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}  # it would look for a newer release
    command = [sys.executable, "-m", checker, *CHECKERS[checker], "."]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    print(done.stdout, done.stderr)
    mistakes = {f"program.py:{number}" for number, line in enumerate(PROGRAM.splitlines(), 1) if "# error" in line}
    assert set(re.findall(r"(\w+\.py:\d+).* error:", done.stdout)) == mistakes
