"""Sample data and comparison helpers for the storage tests."""

import zlib
from pathlib import Path
from typing import Any

from raftcoord.core.tables.damages import Damage
from raftcoord.core.tables.decision import ClosedBranch, Decision
from raftcoord.core.tables.members import Member, Members
from raftcoord.core.tables.participants import Binding
from raftcoord.core.tables.table import NO_CHANGES, Changes, TableChange, TableContent
from raftcoord.limits import NodeBounds
from raftcoord.storage.journal import JOURNAL_DISK, JournalDisk
from raftcoord.storage.node_db import Entry, NodeDb, SnapshotInfo, StoredState, Write
from raftcoord.types import NodeName, TxId, Verdict, txid_lower_bound

START_MS = 1_700_000_000_000
SMALL = NodeBounds(segment_bytes=1 << 15)
"""Small segments, because the tests copy whole directories."""
BINDINGS = [
    Binding("bank-a", "aa" * 16, "", START_MS, ""),
    Binding("bank-b", "bb" * 16, "ops@example", START_MS + 7, "b0" * 16),
]

MEMBERS = Members(
    3, 3, (Member(1, NodeName("n1"), "11" * 16, True, "a:1", "a:2"), Member(2, NodeName("n2"), "22" * 16, True, "", ""))
)


def txid(number: int, ms: int = START_MS) -> TxId:
    """Return a deterministic txid that sorts by number."""
    return TxId.new(ms + number, number.to_bytes(10, "big"))


def decision(
    number: int, *, commit: bool = True, outstanding: tuple[str, ...] = ("bank-a",), index: int = 2
) -> Decision:
    branches = ("bank-a", "bank-b")
    reason, branch = ("", "") if commit else ("too poor: ünder 0", "bank-b")
    return Decision(txid(number), Verdict(commit), branches, outstanding, reason, branch, START_MS + number, 3, index)


def puts(*decisions: Decision) -> Changes:
    return {"decisions": TableChange(puts={one.txid: one for one in decisions})}


def moved(horizon_ms: int, **others: TableChange) -> Changes:
    """Return the changes that move the horizon to ``horizon_ms``."""
    decisions = others.pop("decisions", TableChange())
    decisions.forget_below = txid_lower_bound(horizon_ms) if horizon_ms < 1 << 48 else b"\xff" * 17
    return {"horizon": TableChange(fields={"horizon_ms": horizon_ms}), "decisions": decisions, **others}


def items(stored: StoredState, table: str = "decisions") -> list[Any]:
    """Return the stored items of a table."""
    return list(stored.tables[table].rows)


def field(stored: StoredState, name: str) -> Any:
    """Return a field from whichever table has it."""
    return next(part.fields[name] for part in stored.tables.values() if name in part.fields)


def damaged(*damages: Damage) -> TableChange:
    return TableChange(puts={(one.txid, one.branch): one for one in damages})


def write(**fields: Any) -> Write:
    """Return a Write that changes only these fields."""
    return Write(None, [], None, NO_CHANGES, None, None)._replace(**fields)


def rows(first: int, last: int, term: int = 1) -> list[Entry]:
    return [Entry(b"entry %d" % index * (index % 7), index, term) for index in range(first, last + 1)]


def opened(
    directory: Path,
    node: str = "n1",
    cluster_name: str = "demo",
    bounds: NodeBounds = SMALL,
    disk: JournalDisk = JOURNAL_DISK,
) -> NodeDb:
    return NodeDb.open(directory, cluster_name=cluster_name, node=node, bounds=bounds, disk=disk)


def fill(db: NodeDb, decisions: int = 60) -> None:
    """Write every kind of data: log, term, vote, cluster, horizon, identities, decisions, damage and participants."""
    made = [decision(n, commit=n % 5 > 0, outstanding=("bank-b",) if n % 3 else ()) for n in range(decisions)]
    damage = Damage(made[1].txid, "bank-a", "rolled back by hand", START_MS, "ops")
    db.write(write(append=rows(2, 12), hard_state=(2, 3), peers={"n2": "22" * 16, "n3": "33" * 16}))
    half = len(made) // 2
    founding = TableChange(fields={"cluster": "0123456789abcdef", "enrolled": {"n3": "33" * 16}})
    members = TableChange(fields={"members": MEMBERS})
    db.write(
        write(changes=moved(START_MS - 5, founding=founding, members=members, **puts(*made[:half])), applied=(6, 1))
    )
    given_up = ClosedBranch("bank-a", "ops", "the machine is gone: künftig ohne", START_MS + 9)
    made[-1] = made[-1]._replace(outstanding=(), closed=(given_up,))
    made[-2] = made[-2]._replace(digest="0123456789abcdef")
    bound = TableChange(puts={one.name: one for one in BINDINGS})
    last = {**puts(*made[half:]), "damages": damaged(damage), "participants": bound}
    db.write(write(append=rows(13, 20, term=2), changes=last, applied=(12, 1), drop_log_before=4))


def contents(db: NodeDb) -> tuple[StoredState, list[Any]]:
    """Return the readable content of ``db`` in a comparable form."""
    stored = db.load()
    listed = [db.decisions(state, 1000, None) for state in (None, "committed", "aborted", "open")]
    decisions = stored.tables["decisions"].rows
    parts = {name: TableContent(part.fields, sorted(part.rows), part.floor) for name, part in stored.tables.items()}
    return stored._replace(tables=parts), [listed, [db.decision(d.txid) for d in sorted(decisions)]]


def files_of(directory: Path) -> dict[str, bytes]:
    """Return the names and contents of all files, except the shared-memory file that SQLite recreates on open."""
    return {path.name: path.read_bytes() for path in directory.iterdir() if not path.name.endswith("-shm")}


def info_of(path: Path, like: SnapshotInfo) -> SnapshotInfo:
    """Return a SnapshotInfo that matches the current content of ``path``."""
    raw = path.read_bytes()
    return like._replace(bytes=len(raw), crc32=zlib.crc32(raw))
