"""Injected bugs in the journal's syncing, crash recovery and truncation."""

from typing import Any, Final

from raftcoord.storage import files
from raftcoord.storage.journal import RaftJournal
from raftcoord.storage.node_db import NodeDb
from raftcoord.storage.segment import Segment
from raftcoord.storage.watermark import INITIAL_POSITION
from tests.consensus.injected_bugs import Plant, both, replacing

JOURNALING: Final[dict[str, Plant]] = {}


def _stored_without_a_sync(self: Any, data: bytes, link: Any) -> None:
    self._disk.write(self._descriptor, data, self._end)
    self._end += len(data)
    self._link = link


JOURNALING["the journal is not synced"] = replacing((RaftJournal, "_store", _stored_without_a_sync))
JOURNALING["what a dead process has left in memory is taken to be on disk"] = replacing(
    (RaftJournal, "_rewrite_newest_segment", lambda self: None)
)


def _voteless(self: Any, truncate_from: Any, hard_state: Any, rows: Any) -> None:
    _append(self, truncate_from, hard_state and (hard_state[0], None), rows)


_append = RaftJournal.append
JOURNALING["the vote does not get into the journal"] = replacing((RaftJournal, "append", _voteless))


def _begun_without_term_and_vote(self: Any) -> None:
    kept, self._hard_state = self._hard_state, (0, None)
    _begin_next(self)
    self._hard_state = kept


_begin_next = RaftJournal._start_next_segment
JOURNALING["a new segment begins without term and vote"] = replacing(
    (RaftJournal, "_start_next_segment", _begun_without_term_and_vote)
)

JOURNALING["a segment is given up that is still needed"] = replacing(
    (RaftJournal, "oldest_needed_segment", lambda self, first, since: self._segment.number)
)


def _given_up_unsynced(self: Any) -> None:
    self._journal.delete_segments(_oldest(self._journal, self._state.first, self._state.base.since))


_oldest = RaftJournal.oldest_needed_segment
JOURNALING["a segment is given up before node.db is synced"] = replacing(
    (NodeDb, "_delete_obsolete_segments", _given_up_unsynced),
    (RaftJournal, "oldest_needed_segment", lambda self, first, since: 1),
)


def _read_up_to_the_damage(self: Any, written: bytes, head: Any) -> bytes | None:
    try:
        return _body(self, written, head)
    except ValueError:
        return None


_body = Segment._read_body
JOURNALING["damage is taken for a torn end"] = both(
    replacing((Segment, "_read_body", _read_up_to_the_damage), (Segment, "_check_tail", lambda *_: None)),
    replacing((files, "_read_watermark", lambda directory: INITIAL_POSITION)),
)


def _log_forgotten(self: Any, path: Any, info: Any) -> None:
    """Install the ledger copy, but keep using the old log after a restart."""
    _install(self, path, info)
    self._state = self._state._replace(base=self._state.base._replace(since=0))


_install = NodeDb.install
JOURNALING["the log before a copy counts again after a restart"] = replacing((NodeDb, "install", _log_forgotten))
