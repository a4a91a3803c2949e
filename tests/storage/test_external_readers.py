"""Reading a file of raftcoord with SQLite loses no data.

SQLite removes the -wal file when the last connection closes. It detects other processes by their locks, and a process
loses its locks when it closes any descriptor of the file. A participant did that at its second start. After another
program had read its accounts, it wrote to a deleted file, and its prepared branches were lost after a kill.
"""

import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

PARTICIPANT = """
from raftcoord.participants.sqlite import SqliteParticipant
file = place / "bank.db"
bank = SqliteParticipant(file)
write = lambda: bank.prepare(TxId.new(), [{"op": "set", "key": name, "amount": 1}])
written = lambda: len(bank.prepared())
"""

DATABASE_PARTICIPANT = """
from raftcoord.participants.database import DatabaseParticipant
class Seats(DatabaseParticipant):
    concurrency = 2
    def reserve(self, connection, payload): pass
    confirm = cancel = reserve
file = place / "seats.db"
seats = Seats("seats", f"sqlite:///{file}")
write = lambda: [seats.run([Prepare(TxId.new(), 1, 1 << 47) for _ in range(2)]) for _ in range(2)]
written = lambda: len(seats.prepared()) // 4
"""

NODE = """
from raftcoord.storage.node_db import Entry, NodeDb, Write
file = place / "node" / "node.db"
db = NodeDb.open(file.parent, cluster_name="demo", node="n1")
def write():
    last = db.load().log[-1].index
    db.write(Write(None, [Entry(b"x", last + 1, 1)], (1, None), {}, (last + 1, 1), None))
written = lambda: db.load().applied_index - 1
"""

KEEPER = """
import sys
from pathlib import Path
from raftcoord.participants.interface import Prepare
from raftcoord.types import TxId
place, name = Path(sys.argv[1]), sys.argv[2]
{opened}
print(file, flush=True)
if sys.stdin.readline() == "write\\n":
    write()
print(written(), flush=True)
sys.stdin.readline()
"""


class Keeper:
    """A process that has the file open."""

    def __init__(self, opened: str, place: Path, name: str) -> None:
        command = [sys.executable, "-c", KEEPER.format(opened=opened), str(place), name]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.file = Path(self._line())

    def say(self, what: str) -> str:
        assert self._process.stdin is not None
        self._process.stdin.write(f"{what}\n")
        self._process.stdin.flush()
        return self._line()

    def _line(self) -> str:
        assert self._process.stdout is not None
        return self._process.stdout.readline().strip()

    def kill(self) -> None:
        self._process.kill()
        self._process.communicate()


@pytest.mark.parametrize("opened", [PARTICIPANT, DATABASE_PARTICIPANT, NODE], ids=["participant", "database", "node"])
def test_writes_after_external_read_survive_kill(tmp_path: Path, opened: str) -> None:
    for start in range(3):
        keeper = Keeper(opened, tmp_path, f"account-{start}")
        with closing(sqlite3.connect(keeper.file)) as looking:
            assert looking.execute("SELECT count(*) FROM sqlite_schema").fetchone() > (0,)
        assert keeper.say("write") == str(start + 1)
        keeper.kill()
    keeper = Keeper(opened, tmp_path, "none")
    assert keeper.say("read") == "3"
    keeper.kill()
