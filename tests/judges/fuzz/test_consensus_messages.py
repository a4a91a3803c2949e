"""A peer message is either rejected with RemoteProtocolError, or handled by a replica without an exception.

The only exceptions are well-formed messages that violate Raft. DOCUMENTED lists each such reason for a halt; all of
them protect committed entries.
"""

import random
from typing import Any, Final

from hypothesis import event, given
from hypothesis import strategies as st

from raftcoord import limits
from raftcoord.consensus import engine, wire
from raftcoord.consensus.engine import EngineTiming, StoredLog
from raftcoord.consensus.group import Group, InitialState
from raftcoord.consensus.pysyncobj.patches import PatchedRaft
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.cluster_id import SetClusterId
from raftcoord.core.tables.members import make_initial_members
from raftcoord.errors import Halt, LocalProtocolError, RaftcoordError, RemoteProtocolError
from raftcoord.limits import NodeBounds
from raftcoord.types import NodeName
from tests.judges.fuzz.peer_messages import (
    DOCUMENTED,
    _listed,
    checked,
    flags,
    indexes,
)
from tests.judges.fuzz.shapes import altered, commands, ints, packed, values
from tests.support.effort import examples

TIMING = EngineTiming(0.05, 0.3, 0.6)
FOUNDING: Final = make_initial_members({NodeName(f"n{n}"): (n, f"{n:032x}", "", "") for n in (1, 2, 3)})


@examples(300)
@given(checked | altered(checked, ints | values) | values)
def test_any_peer_message_decodes_or_is_rejected(row: Any) -> None:
    try:
        message = wire.decode(row)
    except RemoteProtocolError:
        return
    event(message["type"])
    assert packed(wire.encode(message)) == packed(row)
    assert wire.decode(wire.encode(message)) == message


class Node:
    """One replica of three, with an instant disk and two peers that send arbitrary messages."""

    def __init__(self, seed: int) -> None:
        stored = StoredLog([(engine.NO_OP, 1, 0)], 0, None, 1)
        self.now = 0.0
        guarded = PatchedRaft(f"{1:032x}", stored, TIMING, random.Random(seed), 0.0, NodeBounds())
        # The boot id matches the entries of ``opaque``, so that a peer can imitate this node's proposals.
        self.replica = Group(guarded, InitialState(Ledger(), (1, 0), FOUNDING, from_peer=False), 7, 0.0, NodeBounds())
        self.refused = 0
        self.answered = 0
        self.asked = 0

    def do(self, step: tuple[Any, ...]) -> None:
        replica, now = self.replica, self.now
        match step:
            case ("say", peer, row):
                try:
                    replica.receive(peer, wire.decode(row), now)
                except RemoteProtocolError:
                    self.refused += 1
            case ("link", peer, True):
                replica.on_connected(peer, now)
            case ("link", peer, False):
                replica.on_disconnected(peer, now)
            case ("wait", seconds):
                self.now += seconds
            case ("propose", command):
                try:
                    replica.propose(command, now + 1, lambda _: self._answer())
                    self.asked += 1
                except LocalProtocolError:  # the others would refuse it
                    assert command.bounds_error(limits.TIME_MS_MAX)
            case ("barrier",):
                self.asked += 1
                replica.barrier(now + 1, lambda _: self._answer())
            case ("turn",):
                self.turn()

    def turn(self) -> None:
        """Tick, sync, flush, apply, and store the ledger if that is due."""
        replica, now = self.replica, self.now
        before = (replica.raft.term, replica.raft.commit_index, replica.applied_index)
        ready = replica.step(now)
        for _, message in (*ready.at_once, *ready.after_sync):
            assert wire.decode(wire.encode(message)) == message
        if ready.write is not None:
            replica.on_stored(ready.write, now)
        replica.apply(now)
        ledger = replica.take_ledger_write(now)
        if ledger is not None:
            replica.on_stored(ledger, now)
        after = (replica.raft.term, replica.raft.commit_index, replica.applied_index)
        assert all(late >= early for early, late in zip(before, after, strict=True)), (before, after)
        assert replica.applied_index <= replica.raft.commit_index <= replica.log.last_index

    def _answer(self) -> None:
        self.answered += 1


peers = st.sampled_from([2, 3])
said = st.tuples(st.just("say"), peers, checked)
linked = [("link", 2, True), ("link", 3, True)]
elected = [*linked, ("wait", 1.0), ("turn",), ("say", 2, [6, 0, 1, True]), ("turn",), ("say", 2, [4, 1]), ("turn",)]
leading = [
    *elected,
    ("say", 2, [2, 1, 3, False, True]),
    ("turn",),
    ("propose", SetClusterId("0123456789abcdef")),
    ("turn",),
]
acked = st.tuples(st.just("say"), peers, _listed(st.just(2), st.just(1), indexes, flags, flags))
led = [("link", 2, True), ("say", 2, [1, 1, 2, 1, 0, [[engine.NO_OP, 2, 1]]]), ("turn",)]
steps = st.tuples(
    st.sampled_from([[], leading, elected, leading, led, led]),
    st.lists(
        st.one_of(
            *(said, said, said, acked),
            st.tuples(st.just("say"), peers, altered(checked, ints, 1)),
            st.tuples(st.just("link"), peers, flags),
            st.tuples(st.just("wait"), st.sampled_from([0.01, 0.06, 0.3, 1.0])),
            st.tuples(st.just("propose"), commands),
            *(st.just(("barrier",)), st.just(("turn",)), st.just(("turn",))),
        ),
        min_size=4,
        max_size=25,
    ),
).map(lambda parts: [*parts[0], *parts[1]])


@examples(250)
@given(steps, st.integers(0, 3))
def test_replica_halts_only_on_documented_raft_violations(done: list[Any], seed: int) -> None:
    node = Node(seed)
    try:
        for step in done:
            node.do(step)
        node.turn()
        event(f"leader: {node.replica.raft.is_leader}, {node.replica.applied_index - 1} applied")
        node.now += 2
        node.turn()
    except Halt as halt:
        reason = next((reason for reason in DOCUMENTED if str(halt).startswith(reason)), None)
        if reason is None:
            raise
        event(f"halted: {reason}")
        return
    except RaftcoordError as error:
        raise AssertionError(f"{type(error).__name__} from a replica: {error}") from error
    assert node.answered == node.asked
