"""Keys and results stay on disk as long as they are needed, and damage does not hide a key."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from raftcoord import limits
from raftcoord.api.key_txids import SubmitKey, compute_key_digest
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.decisions import Close, Complete, Decide
from raftcoord.core.tables.horizon import AdvanceHorizon
from raftcoord.core.tables.key_times import BindKey, ExpireKeys, KeyTime, KeyTimes, RebindKeys
from raftcoord.core.tables.results import Results
from raftcoord.core.tables.table import Command
from raftcoord.core.tables.version import NEWEST, RaiseVersion
from raftcoord.errors import CorruptionError
from raftcoord.storage.schema import DB_FILE
from raftcoord.storage.write import Write
from raftcoord.tools.drills.pages import hide_last_row
from raftcoord.types import Verdict
from tests.storage.sample_data import START_MS, opened, rows


class Disk:
    """A ledger with its real node.db."""

    def __init__(self, directory: Path) -> None:
        self.db = opened(directory)
        self.ledger = Ledger(self.db.load().tables)
        self._index = self.db.load().log[-1].index

    def apply(self, *commands: Command) -> None:
        """Apply the commands as one entry, and store their changes."""
        self._index += 1
        self.ledger.apply_all(commands, 1, self._index)
        changes = self.ledger.take_changes()
        self.db.write(Write(append=rows(self._index, self._index), changes=changes, applied=(self._index, 1)))
        self.ledger.on_stored(changes)

    def get_time_ms(self, key: str) -> int | None:
        return self.ledger[KeyTimes].get_time_ms(compute_key_digest(key))

    def expire(self, before_ms: int) -> None:
        after: KeyTime | None = KeyTime(b"", 0)
        while after is not None:
            digests, after = self.db.list_expired_keys(after, before_ms)
            self.apply(ExpireKeys(digests, before_ms))


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    made = Disk(tmp_path)
    with closing(made.db):
        made.apply(RaiseVersion(NEWEST))
        yield made


def bind(key: str, created_ms: int = START_MS) -> BindKey:
    return BindKey(compute_key_digest(key), created_ms, True)


def test_key_and_results_stay_while_their_decision_is_kept(disk: Disk) -> None:
    keys = [SubmitKey(name, START_MS + at) for at, name in enumerate(("finished", "open", "closed", "recent"))]
    finished, still_open, closed, recent = (key.txid(1) for key in keys)
    for key in keys:
        disk.apply(bind(*key), Decide(key.txid(1), Verdict.COMMIT, ("bank",), "", "", 0, results=key.key.encode()))
    disk.apply(Complete(((finished, ("bank",)), (recent, ("bank",)))), Close(((closed, ("bank",)),), "ann", "gone", 0))
    disk.apply(AdvanceHorizon(recent.ms))
    disk.expire(START_MS)
    assert disk.get_time_ms("finished") == START_MS

    disk.expire(START_MS + 100)
    assert [disk.get_time_ms(key.key) for key in keys] == [None, still_open.ms, closed.ms, recent.ms]
    assert [disk.ledger[Results].get_packed(key.txid(1)) for key in keys] == [None, b"open", b"closed", b"recent"]
    disk.apply(Complete(((still_open, ("bank",)),)))
    disk.expire(START_MS + 100)
    assert (disk.get_time_ms("open"), disk.ledger[Results].get_packed(still_open)) == (None, None)


def test_expiry_passes_many_kept_keys_and_leaves_none_in_memory(disk: Disk) -> None:
    count = 2 * limits.KEYS_PER_COMMAND_MAX + 1
    disk.apply(*(bind(f"{name} {each}", START_MS + at) for at, name in enumerate("ab") for each in range(count)))
    disk.apply(Decide(SubmitKey("a 0", START_MS).txid(0), Verdict.COMMIT, ("bank",), "", "", 0))
    disk.apply(AdvanceHorizon(START_MS + 2))
    disk.expire(START_MS + 2)
    assert {disk.get_time_ms(f"a {each}") for each in range(count)} == {START_MS}
    assert {disk.get_time_ms(f"b {each}") for each in range(count)} == {None}
    assert not disk.db.load().tables[KeyTimes.name].rows


def test_late_copy_of_a_command_keeps_a_later_binding(disk: Disk) -> None:
    digests = (compute_key_digest("a"),)
    expire = ExpireKeys(digests, START_MS + 1)
    disk.apply(bind("a"), AdvanceHorizon(START_MS + 1))
    disk.apply(expire, bind("a", START_MS + 5), expire, bind("a"))
    assert disk.get_time_ms("a") == START_MS + 5
    rebind = RebindKeys(digests, (START_MS + 5,), (START_MS + 6,))
    disk.apply(rebind, RebindKeys(digests, (START_MS + 6,), (START_MS + 7,)), rebind)
    assert disk.get_time_ms("a") == START_MS + 7


def test_hidden_key_is_reported_and_not_copied(disk: Disk, tmp_path: Path) -> None:
    disk.apply(bind("a"))
    disk.db.close()
    with closing(opened(tmp_path)) as db:
        hide_last_row(tmp_path / DB_FILE, KeyTimes.name)
        with pytest.raises(CorruptionError, match="lacks the time of the key"):
            Ledger(db.load().tables)[KeyTimes].get_time_ms(compute_key_digest("a"))
        with pytest.raises(CorruptionError):
            db.snapshot_to(tmp_path / "copy-1.tmp")
