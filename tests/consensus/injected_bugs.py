"""Injected bugs that each restore one defect of PySyncObj 0.3.17. tests/pysyncobj.md lists the defects.

Each bug is a context manager that removes exactly one correction. test_hazards.py runs each claim once normally, and
once with its bug injected, where it must fail.
"""

import contextlib
import inspect
import pickle
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any
from unittest import mock

from raftcoord.consensus import entries, group, wire
from raftcoord.consensus.identity import Identities
from raftcoord.consensus.proposals import Proposals
from raftcoord.consensus.pysyncobj import library, raft
from raftcoord.consensus.pysyncobj.patches import PatchedRaft
from raftcoord.consensus.pysyncobj.raft import Raft
from raftcoord.consensus.snapshot_transfer import SnapshotInstaller
from raftcoord.core import commands
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.decisions import Complete, Decisions
from raftcoord.core.tables.table import Command, CommandKind
from raftcoord.errors import ConfigError, CorruptionError, Unavailable
from raftcoord.rpc import dial
from raftcoord.storage import segment
from raftcoord.storage.node_db import NodeDb, Write

Plant = Callable[[], AbstractContextManager[Any]]
SyncObj = library.SyncObj


def _check_signature(before: Any, instead: Any, name: str) -> None:
    """Check that a replacement accepts the arguments of ``before``. A mismatch would cause a false failure."""
    if not (inspect.isfunction(before) and inspect.isfunction(instead)):
        return
    positional = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    given = inspect.signature(before).parameters.values()
    try:
        inspect.signature(instead).bind(
            *(each.name for each in given if each.kind in positional),
            **{each.name: None for each in given if each.kind is inspect.Parameter.KEYWORD_ONLY},
        )
    except TypeError as error:
        raise AssertionError(f"{name} is called otherwise now than this plant takes it: {error}") from None


def replacing(*replaced: tuple[Any, str, Any]) -> Plant:
    """Patch attributes, given as (object, attribute, replacement) tuples."""

    @contextmanager
    def planted() -> Iterator[None]:
        with ExitStack() as stack:
            for where, name, instead in replaced:
                assert hasattr(where, name), f"{name} is gone from {where}: this plant removes nothing"
                _check_signature(getattr(where, name), instead, name)
                stack.enter_context(mock.patch.object(where, name, instead))
            yield

    return planted


def handling(kind: str, instead: Any) -> Plant:
    """Replace PatchedRaft's handler for this message type."""
    assert kind in PatchedRaft._HANDLERS
    return lambda: mock.patch.dict(PatchedRaft._HANDLERS, {kind: instead})


def both(*plants: Plant) -> Plant:
    """Combine the bugs that together remove one correction."""

    @contextmanager
    def planted() -> Iterator[None]:
        with ExitStack() as stack:
            for plant in plants:
                stack.enter_context(plant())
            yield

    return planted


def pysyncobj_receives(self: Any, node: Any, message: Any) -> None:
    """Pass the message to PySyncObj unchanged."""
    self._SyncObj__onMessageReceived(node, message)


# -- H1: AppendEntries deletes everything after prevLogIdx ------------------------------------------------------------


def _clamped_only(self: Any, message: Any) -> Any:
    verified = message["prevLogIdx"] + len(message["entries"])
    return {**message, "commit_index": min(message["commit_index"], verified)}


h1_every_append_truncates = replacing(
    (PatchedRaft, "_strip_known_entries", _clamped_only),
    (PatchedRaft, "_SyncObj__deleteEntriesFrom", SyncObj._SyncObj__deleteEntriesFrom),
)


# -- H2, H3: acknowledgements -----------------------------------------------------------------------------------------


def _acknowledged_backwards(self: Any, node: Any, message: Any) -> None:
    if message["term"] > self.term:
        self._adopt_term(message["term"])
    if message["term"] == self.term and self.is_leader:
        pysyncobj_receives(self, node, message)
        self._send_now = True


h2_an_acknowledgement_moves_next_index_back = handling("next_node_idx", _acknowledged_backwards)


def _acknowledged_of_any_term(self: Any, node: Any, message: Any) -> None:
    if self.is_leader:
        pysyncobj_receives(self, node, message)


h3_acknowledgements_of_any_term_count = handling("next_node_idx", _acknowledged_of_any_term)


# -- H4: the commit index covers what nobody has verified -------------------------------------------------------------

_strip_known_entries = PatchedRaft._strip_known_entries


def _verified_unclamped(self: Any, message: Any) -> Any:
    return {**_strip_known_entries(self, message), "commit_index": message["commit_index"]}


h4_commit_up_to_the_last_index = replacing((PatchedRaft, "_strip_known_entries", _verified_unclamped))


# -- H5: a snapshot that cannot be loaded is ignored, and the state is empty ------------------------------------------


def _installed_empty(self: Any, came: Any, error: Any, reply: Callable[[Any], None]) -> None:
    info, _, _ = self._complete
    if not isinstance(came, CorruptionError):
        _finish_install(self, came, error, reply)
        return
    self._end()
    self._group().on_snapshot_installed(Ledger(), info.index, info.term)
    reply(True)


_finish_install = SnapshotInstaller._finish_install
h5_an_unreadable_copy_is_ignored = replacing((SnapshotInstaller, "_finish_install", _installed_empty))


# -- H6: no sync ------------------------------------------------------------------------------------------------------

h6_flush_before_sync = replacing((Raft, "_partition_messages", lambda self, messages: (messages, [])))


# -- H7: the journal --------------------------------------------------------------------------------------------------

_write = NodeDb.write


def _empty_and_add_again(self: Any, w: Write) -> None:
    """PySyncObj's compaction: clear the journal, then add what is to stay."""
    if w.drop_log_before is not None:
        first, *keep = [row for row in self._load_log() if row.index >= w.drop_log_before]
        self._journal.append(first.index + 1, None, [])
        self._journal.append(None, None, keep)
    _write(self, w)


h7_compaction_empties_and_adds_again = replacing((NodeDb, "write", _empty_and_add_again))


def _read_body_unchecked(self: Any, written: bytes, head: Any) -> bytes:
    """Return the body of a batch, torn or damaged."""
    content = b"".join(written[at : at + segment.SECTOR - 1] for at in range(0, len(written), segment.SECTOR))
    return content[segment._HEAD_WITH_CRC.size :][: head.length]


h7_no_checksum = replacing((segment.Segment, "_read_body", _read_body_unchecked))


# -- H8: pickle -------------------------------------------------------------------------------------------------------

h8_pickle_in_the_engine = replacing((library._module, "pickle", pickle))
h8_whatever_comes_over_the_wire = replacing(
    (wire, "_validate_fields", lambda message, fields: None), (wire, "_check_sequence", lambda message: None)
)


# -- H9: commands that raise ------------------------------------------------------------------------------------------


def _complete_or_raise(self: Any, command: Complete, term: int, index: int) -> Any:
    for txid, _ in command.acks:
        self._open[txid]
    return _complete(self, command, term, index)


_complete = Decisions._complete


def h9_a_bad_command_raises() -> AbstractContextManager[Any]:
    """Fail on bad input, as a custom replicated method would."""
    return mock.patch.dict(Decisions.commands, {2: CommandKind(Complete, _complete_or_raise)})


def _known_commands(self: commands.RawEntry) -> tuple[Command, ...]:
    return tuple(commands._decode_command(row) for row in self.rows if row[0] in commands.KINDS)


h9_an_unknown_command_is_skipped = replacing((commands.RawEntry, "commands", _known_commands))
h9_whatever_a_peer_proposes = replacing((group, "decode_forwarded", lambda *_: ()))
h9_whatever_a_leader_sends = replacing((entries, "decode_received", lambda *_: None))


# -- H10, H11, H12: elections -----------------------------------------------------------------------------------------


def _every_vote_counts(self: Any, node: Any, message: Any) -> None:
    if message["term"] == self.term:
        pysyncobj_receives(self, node, message)


h10_every_vote_counts = handling("response_vote", _every_vote_counts)


def _quorum_of_30_s(self: Any, now: float) -> None:
    heard = self._SyncObj__lastResponseTime.values()
    if 1 + sum(at > now - library.SyncObjConf().leaderFallbackTimeout for at in heard) < self.majority:
        self._become_follower(None)


h11_leader_for_30_s = replacing((Raft, "_check_quorum", _quorum_of_30_s))
h11_reconnecting_waits_5_s = replacing((dial, "BACKOFF_S_MAX", library.SyncObjConf().connectionRetryTime))

h12_no_pre_vote = both(
    replacing((PatchedRaft, "_maybe_campaign", Raft._maybe_campaign)), handling("request_vote", pysyncobj_receives)
)
h12_a_vote_for_all_who_ask = replacing((PatchedRaft, "_has_leader", lambda self: False))


# -- H13, H14, H15 ----------------------------------------------------------------------------------------------------


h13_the_commit_index_waits_for_the_heartbeat = replacing((Raft, "_take_peers_to_notify", lambda self: set()))

h14_a_proposal_may_wait_for_ever = replacing((Proposals, "expire", lambda self, now: None))

h15_admin_commands_are_wired = replacing(
    (raft._Outbox, "setOnUtilityMessageCallback", library.Transport.setOnUtilityMessageCallback)
)
h15_admin_messages_pass = replacing((wire, "decode", lambda row: {"type": row[0], "term": 0}))


# -- H16: a wiped node votes again ------------------------------------------------------------------------------------


def _accept_any_identity(self: Any, said: Any) -> None:
    """Record new identities, as founding requires, but reject no peer."""
    with contextlib.suppress(ConfigError, Unavailable):
        _judge(self, said)
    if self.members is None and said.name in self._others:
        self._known.setdefault(said.name, said.identity)


h16_a_name_alone_is_believed = replacing(
    (Identities, "check", _accept_any_identity),
    (Identities, "is_mutually_confirmed", lambda self, said, told: True),
    (Identities, "id_of", lambda self, name, identity: int(name[1:])),
)
h16_every_node_takes_part = replacing((PatchedRaft, "admitted", property(lambda self: True, lambda self, value: None)))
h16_a_wiped_node_is_taken_for_the_old_one = both(h16_a_name_alone_is_believed, h16_every_node_takes_part)


def _used_at_once(self: Any, said: Any) -> None:
    _judge(self, said)
    self.mark_saved(self.unsaved)


_judge = Identities.check
h16_an_identity_is_used_before_it_is_on_disk = replacing((Identities, "check", _used_at_once))
