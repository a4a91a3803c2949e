"""Group: proposals and their results, ledger storage, compaction and snapshots."""

import random
from itertools import pairwise
from typing import Any

import msgpack
import pytest

from raftcoord import limits
from raftcoord.consensus import engine, entries, group
from raftcoord.consensus.engine import StoredLog, check_snapshot_position
from raftcoord.consensus.group import Group, InitialState
from raftcoord.core.commands import decode_entry_header, encode_command, encode_entry
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.damages import Acknowledge, Heuristic, Settle
from raftcoord.core.tables.decisions import Close, Complete, Decide, DecideResult
from raftcoord.core.tables.horizon import AdvanceHorizon, LowerHorizon
from raftcoord.core.tables.participants import Bind
from raftcoord.core.tables.table import Command
from raftcoord.errors import Halt, LocalProtocolError, NotKnown, Overloaded, RemoteProtocolError, Unavailable
from raftcoord.limits import NodeBounds
from raftcoord.types import State, TxId, Verdict
from tests.consensus.single_node import make_decide, settle
from tests.consensus.world import ANCHOR, World, founding, make_group

EMPTY = StoredLog([ANCHOR], 0, None, 1)


def make_single_node(bounds: NodeBounds = NodeBounds()) -> Group:
    """Return a single-node group that has elected itself."""
    start = InitialState(Ledger(), (1, 0), founding(1), from_peer=False)
    one = make_group(1, EMPTY, start, random.Random(1), 0.0, bounds=bounds)
    settle(one, 1.0)
    assert one.raft.is_leader
    return one


def make_stored_node() -> Group:
    """Return a single-node group that has just stored its ledger."""
    one = make_single_node()
    one.propose(make_decide(99), 9.0, lambda _: None)
    settle(one, 1.0)
    assert one.ledger.changed_count == 0
    return one


def entries_of(one: Group) -> list[list[Any]]:
    """Return the commands of each entry of the log that carries some."""
    return [list(decode_entry_header(data[1:]).commands()) for data, _, _ in one.log[0:] if data[:1] == engine.REGULAR]


# -- batches ----------------------------------------------------------------------------------------------------------


def test_proposals_between_two_steps_share_entry() -> None:
    one = make_single_node()
    answers: list[Any] = []
    for i in range(5):
        one.propose(make_decide(i), 9.0, answers.append)
    one.barrier(9.0, answers.append)
    settle(one, 1.0)
    assert entries_of(one) == [[make_decide(i) for i in range(5)]]
    assert [answer.first for answer in answers[:5]] == [True] * 5
    assert answers[5] == (one.applied_term, one.applied_index)


@pytest.mark.parametrize(("count", "entries"), [(4, [4]), (5, [4, 1]), (8, [4, 4]), (9, [4, 4, 1])])
def test_entry_command_limit_is_exact(count: int, entries: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "ENTRY_COMMANDS_MAX", 4)
    one = make_single_node()
    for i in range(count):
        one.propose(make_decide(i), 9.0, lambda _: None)
    settle(one, 1.0)
    assert [len(entry) for entry in entries_of(one)] == entries


@pytest.mark.parametrize(("more", "entries"), [(0, [2]), (-1, [1, 1])])
def test_entry_size_limit_is_exact(more: int, entries: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = make_decide(0), make_decide(1, reason="of another length")
    size = len(encode_command(first)) + len(encode_command(second))
    monkeypatch.setattr(limits, "ENTRY_BYTES_MAX", size + more)
    one = make_single_node()
    one.propose(first, 9.0, lambda _: None)
    one.propose(second, 9.0, lambda _: None)
    settle(one, 1.0)
    assert [len(entry) for entry in entries_of(one)] == entries


def test_barrier_writes_entry_without_commands() -> None:
    one = make_single_node()
    before = one.applied_index
    answers: list[Any] = []
    for _ in range(3):
        one.barrier(9.0, answers.append)
    settle(one, 1.0)
    assert entries_of(one) == [[]]
    assert answers == [(1, before + 1)] * 3


# -- too much ---------------------------------------------------------------------------------------------------------


def test_too_many_open_proposals_raise_overloaded() -> None:
    one = make_single_node(NodeBounds(proposals_max=3))
    for i in range(2):
        one.propose(make_decide(i), 9.0, lambda _: None)
    one.barrier(9.0, lambda _: None)
    with pytest.raises(Overloaded, match="3 proposals are open"):
        one.propose(make_decide(3), 9.0, lambda _: None)
    with pytest.raises(Overloaded):
        one.barrier(9.0, lambda _: None)
    settle(one, 1.0)
    one.propose(make_decide(3), 9.0, lambda _: None)


def test_every_completion_path_frees_proposal_slot() -> None:
    """The pending count returns to 0 after applying, a timeout before or after sending, and a stop."""
    world = World(3, bounds=NodeBounds(proposals_max=4))
    leader = world.elect()
    follower = next(n for n in world.running if n != leader)
    for wait in (9.0, 0.01):
        for _ in range(4):
            world.decide(follower, wait=wait)
        world.until(lambda: all(p.answer is not None for p in world.proposals))
    world.isolate(follower)
    world.until(lambda: world.replica(follower).reachable_leader is None)
    for _ in range(4):
        world.decide(follower, wait=0.01)
    world.run(0.5)
    assert all(isinstance(p.answer, Unavailable) for p in world.proposals[-4:])
    for _ in range(4):
        world.decide(follower)
    world.replica(follower).fail_all(Unavailable("this node stops"))
    for _ in range(4):
        world.decide(follower)


# -- deadlines --------------------------------------------------------------------------------------------------------


def test_proposal_without_leader_is_unavailable() -> None:
    world = World(3)
    world.isolate(1)
    txid = world.decide(1, wait=0.2)
    barrier = world.barrier(1, wait=0.2)
    world.run(1.5)
    assert isinstance(world.answer(txid), Unavailable)
    assert isinstance(barrier.answer, Unavailable)
    world.heal()
    world.elect()
    world.run(1.0)
    assert world.table(1) == {}, "what was called unavailable was proposed later"


def test_expired_proposal_does_not_fail_its_batch() -> None:
    world = World(3)
    world.isolate(1)
    late, patient = world.decide(1, wait=0.2), world.decide(1, wait=30.0)
    barrier, patient_barrier = world.barrier(1, wait=0.2), world.barrier(1, wait=30.0)
    world.run(1.0)
    assert world.answer(patient) is None
    world.heal()
    world.until(lambda: world.answer(patient) is not None and patient_barrier.answer is not None)
    assert isinstance(world.answer(late), Unavailable)
    assert isinstance(barrier.answer, Unavailable)
    assert world.verdict(patient) is Verdict.COMMIT
    assert late not in world.table(1)


def test_forwarded_proposal_times_out_as_not_known() -> None:
    world = World(3)
    leader = world.elect()
    world.isolate(leader)
    txid, patient = world.decide(leader, wait=0.2), world.decide(leader, wait=30.0)
    world.turn(leader)
    world.run(1.0)
    assert isinstance(world.answer(txid), NotKnown)
    world.heal()
    world.until(lambda: world.answer(patient) is not None)
    assert isinstance(world.answer(txid), NotKnown), "answered twice"
    assert txid in world.table(leader), "its batch was proposed again: it may stand, and it does"


def test_stop_distinguishes_sent_from_unsent_proposals() -> None:
    """Unavailable permits a retry, so it would be wrong for an entry that a leader already has."""
    world = World(3)
    leader = world.elect()
    world.isolate(leader)
    handed_over = world.decide(leader)
    flying_barrier = world.barrier(leader)
    world.turn(leader)
    gathering = world.decide(leader)
    world.stop(leader)
    assert isinstance(world.answer(handed_over), NotKnown)
    assert isinstance(flying_barrier.answer, NotKnown)
    assert isinstance(world.answer(gathering), Unavailable)


# -- leaders come and go ----------------------------------------------------------------------------------------------


def move_the_horizon(world: World, leader: int, txid: TxId) -> LowerHorizon:
    """Move the horizon a day past ``txid``. Returns the command that lowers it to ``txid``."""
    moved_ms = txid.ms + 86_400_000
    world.propose(leader, AdvanceHorizon(moved_ms))
    world.until(lambda: world.settled(world.running) and world.replica(leader).ledger.horizon_ms == moved_ms)
    return LowerHorizon(moved_ms, txid.ms, "anna", 0)


def test_follower_barrier_waits_for_pending_horizon_lowering() -> None:
    """If the leader was paused before its step, the barrier can be for a txid above the new horizon."""
    world = World()
    leader, txid = world.elect(), world.txid()
    follower = next(n for n in world.running if n != leader)
    world.propose(leader, move_the_horizon(world, leader, txid))
    told: list[State] = []
    replica = world.replica(follower)
    replica.barrier(world.now + 5.0, lambda _: told.append(replica.ledger.state(txid)))
    world.turn(follower)
    world.deliver_all(follower, leader)
    world.until(lambda: told and world.settled(world.running))
    assert told == [replica.ledger.state(txid)] == [State.UNDECIDED]


@pytest.mark.parametrize("shares_a_step", [False, True])
def test_deposed_leader_does_not_forward_lowered_horizon(shares_a_step: bool) -> None:
    """The next leader may have answered FORGOTTEN for txids above that horizon."""
    world = World()
    old, txid = world.elect(), world.txid()
    lower = move_the_horizon(world, old, txid)
    world.isolate(old)
    others = [world.barrier(old, wait=60.0)] if shares_a_step else []
    lowering = world.propose(old, lower, wait=10.0)
    others += [world.barrier(old, wait=60.0)] if shares_a_step else []
    world.until(lambda: world.leader not in (None, old))
    world.heal()
    world.until(lambda: lowering.answer is not None)
    assert [world.replica(n).ledger.state(txid) for n in world.running] == [State.FORGOTTEN] * 3
    assert isinstance(lowering.answer, NotKnown)
    assert all(isinstance(each.answer, tuple) for each in others), "other proposals are handed over"


def test_proposal_is_resent_after_leader_failure() -> None:
    world = World(3, seed=3)
    leader = world.elect()
    asked = next(n for n in world.running if n != leader)
    txid = world.decide(asked, wait=30.0)
    world.turn(asked)  # handed over, and lost with the leader
    world.crash(leader)
    world.until(lambda: world.answer(txid) is not None)
    assert world.verdict(txid) is Verdict.COMMIT


def test_duplicate_entry_completes_proposal_once() -> None:
    world = World(3, seed=5)
    leader = world.elect()
    asked = next(n for n in world.running if n != leader)
    txid = world.decide(asked, wait=30.0)
    world.turn(asked)
    world.deliver_all(asked, leader)
    world.turn(leader)  # appended, and already on its way to the followers
    world.unlink(asked, leader)
    world.link(asked, leader)  # a new link: what was handed over may have been lost with the old one
    world.until(lambda: world.answer(txid) is not None and world.settled(world.running))
    twice = [data for data, _, _ in world.replica(leader).log[0:] if data[:1] == engine.REGULAR]
    assert len(twice) == 2
    assert twice[0] == twice[1]
    answer = world.answer(txid)
    assert isinstance(answer, DecideResult)
    assert answer.first
    assert world.table(asked)[txid].index == answer.decision.index  # type: ignore[union-attr]


def test_entry_from_earlier_boot_completes_no_proposal() -> None:
    """Sequence numbers restart with each run, so the boot number distinguishes the runs."""
    world = World(3, seed=2)
    leader = world.elect()
    asked = next(n for n in world.running if n != leader)
    old = world.decide(asked, wait=30.0)
    world.turn(asked)
    world.deliver_all(asked, leader)
    world.crash(asked)
    world.start(asked)
    new = world.decide(asked, Verdict.ABORT, wait=30.0)
    world.until(lambda: world.answer(new) is not None)
    assert world.verdict(new) is Verdict.ABORT
    assert world.answer(old) is None
    assert world.table(asked)[old].verdict is Verdict.COMMIT


def test_entry_with_colliding_id_halts() -> None:
    """If two runs shared a boot number, the wrong commands would be applied."""
    one = make_single_node()
    one.raft.propose(engine.REGULAR + encode_entry(one.node, one.boot, 1, [encode_command(make_decide(7))]))
    one.propose(make_decide(8), 9.0, lambda _: None)
    with pytest.raises(Halt, match="a different entry with the name"):
        settle(one, 1.0)


def test_follower_proposal_commits_through_leader() -> None:
    world = World(5, seed=1)
    leader = world.elect()
    txids = [world.decide(n) for n in world.running for _ in range(3)]
    world.until(lambda: all(world.answer(txid) is not None for txid in txids))
    assert {world.verdict(txid) for txid in txids} == {Verdict.COMMIT}
    assert world.leader == leader


# -- entries that a peer hands over -----------------------------------------------------------------------------------

READABLE = encode_entry(2, 7, 1, [encode_command(make_decide(1))])


@pytest.mark.parametrize(
    "entry",
    [
        b"",
        b"\xc1",
        msgpack.packb([2, 1, 1, 1, []]),
        msgpack.packb([1, 1, 1, 1, [[99]]]),
        msgpack.packb([1, 1, 1, 1, [[1, b"short", 1, [], "", "", 0]]]),
        msgpack.packb([1, 1, 1, 1, [[2, [[b"short", []]]]]]),
    ],
    ids=["empty", "not MessagePack", "newer format", "unknown kind", "bad txid", "bad acknowledgement"],
)
def test_invalid_entry_never_reaches_log(entry: bytes) -> None:
    one = make_single_node()
    before = one.log.last_index
    with pytest.raises(RemoteProtocolError, match="a peer sent an entry"):
        one.receive(2, {"type": "propose", "entries": [entry]}, 1.0)
    settle(one, 1.0)
    assert one.log.last_index == before


def test_forwarded_entry_size_limit_is_exact(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(3)
    leader = world.elect()
    follower = next(n for n in world.running if n != leader)
    before = world.replica(leader).log.last_index
    monkeypatch.setattr(limits, "PAYLOAD_BYTES_MAX", 0)
    monkeypatch.setattr(limits, "ENTRY_BYTES_MAX", len(READABLE))
    world.replica(leader).receive(follower, {"type": "propose", "entries": [READABLE]}, world.now)
    world.turn(leader)
    assert world.replica(leader).log.last_index == before + 1
    monkeypatch.setattr(limits, "ENTRY_BYTES_MAX", len(READABLE) - 1)
    with pytest.raises(RemoteProtocolError, match=f"{len(READABLE)} bytes"):
        world.replica(leader).receive(follower, {"type": "propose", "entries": [READABLE]}, world.now)


def test_follower_ignores_forwarded_entries() -> None:
    world = World(3)
    leader = world.elect()
    follower = next(n for n in world.running if n != leader)
    last = world.replica(follower).log.last_index
    world.replica(follower).receive(leader, {"type": "propose", "entries": [READABLE]}, world.now)
    world.turn(follower)
    assert world.replica(follower).log.last_index == last


# -- numbers that no node would send ----------------------------------------------------------------------------------


def make_peer_message(kind: str, term: int) -> dict[str, Any]:
    numbers = {
        "append_entries": {"commit_index": 1, "prevLogIdx": 1, "prevLogTerm": 0, "entries": []},
        "next_node_idx": {"next_node_idx": 2, "reset": False, "success": True},
        "request_vote": {"last_log_index": 9, "last_log_term": 9},
        "response_vote": {},
        "pre_vote": {"last_log_index": 9, "last_log_term": 9},
        "pre_vote_reply": {"asked": 1, "granted": False},
    }
    return {"type": kind, "term": term, **numbers[kind]}


KINDS_WITH_A_TERM = ["append_entries", "next_node_idx", "request_vote", "response_vote", "pre_vote", "pre_vote_reply"]


@pytest.mark.parametrize("kind", KINDS_WITH_A_TERM)
def test_term_jump_limit_is_exact(kind: str) -> None:
    world = World(3)
    leader = world.elect()
    node = next(n for n in world.running if n != leader)
    peer, one = next(n for n in world.running if n not in (leader, node)), world.replica(node)
    before = one.raft.term
    with pytest.raises(RemoteProtocolError, match="Elections cannot cause such a difference"):
        one.receive(peer, make_peer_message(kind, before + limits.TERM_LEAP_MAX + 1), world.now)
    assert one.raft.term == before
    one.receive(peer, make_peer_message(kind, before + limits.TERM_LEAP_MAX), world.now)


def test_cluster_survives_message_with_maximum_term() -> None:
    world = World(3)
    leader = world.elect()
    for node in world.running:
        for kind in KINDS_WITH_A_TERM:
            with pytest.raises(RemoteProtocolError):
                world.replica(node).receive(1 + node % 3, make_peer_message(kind, 1 << 62), world.now)
    txid = world.decide(leader)
    world.until(lambda: world.answer(txid) is not None)
    assert world.verdict(txid) is Verdict.COMMIT
    world.crash(leader)
    world.until(lambda: world.leader not in (None, leader))


def appended(*commands: Command) -> dict[str, Any]:
    entry = engine.REGULAR + encode_entry(2, 7, 1, [encode_command(command) for command in commands])
    return make_peer_message("append_entries", 1) | {"entries": [(entry, 2, 1)]}


BEYOND = [
    AdvanceHorizon(1_001),
    make_decide(1, "x" * (limits.REASON_LENGTH_MAX + 1)),
    make_decide(1)._replace(branches=("b",) * (limits.BRANCHES_MAX + 1)),
    make_decide(1)._replace(at_ms=limits.TIME_MS_MAX + 1),
    make_decide(1)._replace(at_ms=-1),
    Complete(((make_decide(1).txid, ("b",) * (limits.BRANCHES_MAX + 1)),)),
    Heuristic(make_decide(1).txid, "b", "x" * (limits.REASON_LENGTH_MAX + 1), 0),
    Acknowledge(make_decide(1).txid, "b", "x" * (limits.WHO_LENGTH_MAX + 1), 0),
    Bind("a", "1a" * 16, "", "", limits.TIME_MS_MAX + 1),
    Close(((make_decide(1).txid, ("b",) * (limits.BRANCHES_MAX + 1)),), "ops", "gone", 0),
    Close((), "x" * (limits.WHO_LENGTH_MAX + 1), "gone", 0),
    Close((), "ops", "x" * (limits.REASON_LENGTH_MAX + 1), 0),
    Settle(((make_decide(1).txid, ("b",) * (limits.BRANCHES_MAX + 1)),), "ops", 0),
    Settle((), "x" * (limits.WHO_LENGTH_MAX + 1), 0),
    Settle((), "ops", -1),
    Settle(((make_decide(1).txid, ("b" * (limits.NAME_LENGTH_MAX + 1),)),), "ops", 0),
    Close(((make_decide(1).txid, ("b" * (limits.NAME_LENGTH_MAX + 1),)),), "ops", "gone", 0),
    Close((), "ops", "gone", limits.TIME_MS_MAX + 1),
    Bind("a" * (limits.NAME_LENGTH_MAX + 1), "1a" * 16, "", "", 0),
    Bind("a", "1a" * 16, "", "x" * (limits.WHO_LENGTH_MAX + 1), 0),
    LowerHorizon(2_000, 2_000, "ops", 0),
    LowerHorizon(2_000, 1_000, "", 0),
    LowerHorizon(2_000, 1_000, "x" * (limits.WHO_LENGTH_MAX + 1), 0),
    LowerHorizon(2_000, 1_000, "ops", limits.TIME_MS_MAX + 1),
    LowerHorizon(limits.TIME_MS_MAX + 1, 1_000, "ops", 0),
]
WITHIN = [
    AdvanceHorizon(1_000),
    make_decide(1, "x" * limits.REASON_LENGTH_MAX),
    make_decide(1)._replace(branches=("b",) * limits.BRANCHES_MAX, at_ms=limits.TIME_MS_MAX),
    Complete(((make_decide(1).txid, ("b",) * limits.BRANCHES_MAX),)),
    Heuristic(make_decide(1).txid, "b", "x" * limits.REASON_LENGTH_MAX, 0),
    Acknowledge(make_decide(1).txid, "b", "x" * limits.WHO_LENGTH_MAX, 0),
    Bind("a" * limits.NAME_LENGTH_MAX, "1a" * 16, "", "x" * limits.WHO_LENGTH_MAX, limits.TIME_MS_MAX),
    LowerHorizon(limits.TIME_MS_MAX, limits.TIME_MS_MAX - 1, "x" * limits.WHO_LENGTH_MAX, limits.TIME_MS_MAX),
    Close(((make_decide(1).txid, ("b" * limits.NAME_LENGTH_MAX,)),), "ops", "gone", limits.TIME_MS_MAX),
    Close(
        ((make_decide(1).txid, ("b",) * limits.BRANCHES_MAX),),
        "x" * limits.WHO_LENGTH_MAX,
        "x" * limits.REASON_LENGTH_MAX,
        0,
    ),
    Settle(((make_decide(1).txid, ("b",) * limits.BRANCHES_MAX),), "x" * limits.WHO_LENGTH_MAX, limits.TIME_MS_MAX),
]


def make_follower(horizon_ms_max: int = 1_000) -> Group:
    start = InitialState(Ledger(), (1, 0), founding(3), from_peer=False)
    return make_group(1, EMPTY, start, random.Random(1), 0.0, horizon_ms_max)


@pytest.mark.parametrize("command", BEYOND, ids=repr)
def test_out_of_bounds_command_from_peer_is_refused(command: Command) -> None:
    one = make_follower()
    with pytest.raises(RemoteProtocolError, match="the message was ignored"):
        one.receive(2, appended(make_decide(3), command), 0.0)
    assert one.log.last_index == 1


PROPOSED = [each for each in BEYOND if type(each) is not Decide and each.bounds_error(limits.TIME_MS_MAX)]


@pytest.mark.parametrize("command", PROPOSED, ids=repr)
def test_out_of_bounds_command_is_not_proposed(command: Command) -> None:
    """The command would stay in the local log, which no other node could then replicate."""
    one = make_follower()
    with pytest.raises(LocalProtocolError, match="nothing was attempted"):
        one.propose(command, 1.0, lambda _: None)
    assert not one.has_work


@pytest.mark.parametrize("command", WITHIN, ids=repr)
def test_command_at_its_limits_is_accepted(command: Command) -> None:
    one = make_follower()
    one.receive(2, appended(command), 0.0)
    assert one.log.last_index == 2


def test_received_entry_command_limit_is_exact(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "ENTRY_COMMANDS_MAX", 2)
    one = make_follower()
    with pytest.raises(RemoteProtocolError, match="3 commands"):
        one.receive(2, appended(*[make_decide(n) for n in range(3)]), 0.0)
    one.receive(2, appended(*[make_decide(n) for n in range(2)]), 0.0)
    assert one.log.last_index == 2


def test_received_entry_item_limit_is_exact(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "ENTRY_ITEMS_MAX", 7)  # a decision has as many
    one = make_follower()
    with pytest.raises(RemoteProtocolError, match="cannot be applied"):
        one.receive(2, appended(make_decide(1)._replace(branches=tuple("abcdefgh"))), 0.0)
    one.receive(2, appended(make_decide(1)._replace(branches=tuple("abcdefg"))), 0.0)
    assert one.log.last_index == 2


def test_received_entries_are_decoded_once(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(3)
    leader = world.elect()
    follower = next(n for n in world.running if n != leader)
    monkeypatch.setattr(group, "decode_logged", None)  # which applying would call
    txids = [world.decide(n) for n in (leader, follower)]
    world.until(lambda: all(world.answer(txid) is not None for txid in txids))
    world.turns()
    for n in world.running:
        assert {txid for txid in txids if world.replica(n).ledger.decision(txid)} == set(txids)


def test_entries_beyond_cache_limit_are_decoded_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(entries, "DECODED_CACHE_MAX", 0)
    world = World(3)
    txids = [world.decide(world.elect()) for _ in range(3)]
    world.until(lambda: all(world.answer(txid) is not None for txid in txids))


@pytest.mark.parametrize(
    ("index", "index_term"), [(limits.INDEX_LEAP_MAX + 2, 1), (5, 2)], ids=["an index", "a term beyond the sender's"]
)
def test_snapshot_with_impossible_index_is_refused(index: int, index_term: int) -> None:
    with pytest.raises(RemoteProtocolError, match="which no log reaches"):
        check_snapshot_position(1, index, index_term, our_term=0, applied_index=1)
    check_snapshot_position(1, limits.INDEX_LEAP_MAX + 1, 1, our_term=0, applied_index=1)
    with pytest.raises(RemoteProtocolError, match="Elections cannot"):
        check_snapshot_position(limits.TERM_LEAP_MAX + 1, 5, 1, our_term=0, applied_index=1)


def test_entry_of_unknown_kind_halts() -> None:
    one = make_single_node()
    one.raft.propose(b"\x03version")
    with pytest.raises(Halt, match="of a kind this version does not know"):
        settle(one, 1.0)


def test_unreadable_membership_is_refused_or_halts() -> None:
    one, unreadable = make_follower(), (engine.MEMBERS + b"membership", 2, 1)
    fields = {"term": 1, "commit_index": 1, "prevLogIdx": 1, "prevLogTerm": 0, "entries": [unreadable]}
    with pytest.raises(RemoteProtocolError, match="a set of members that this version cannot read"):
        one.receive(2, {"type": "append_entries", **fields}, 0.0)
    assert one.log.last_index == 1
    stored = StoredLog([ANCHOR, unreadable], 1, None, 1)
    with pytest.raises(Halt, match="a set of members that this version cannot read"):
        make_group(1, stored, InitialState(Ledger(), (1, 0), founding(3), from_peer=False), random.Random(1), 0.0)


# -- what is stored, and when -----------------------------------------------------------------------------------------


def test_ledger_write_is_deferred_but_log_write_is_not() -> None:
    """The log already has the decisions, and storing each one immediately would cost a second sync."""
    one = make_stored_node()
    one.propose(make_decide(), 9.0, lambda _: None)
    stores = settle(one, 1.0)
    assert [len(store.append) for store in stores] == [1]
    assert [bool(store.changes) for store in stores] == [False]
    assert [store.applied for store in stores] == [None]
    assert one.take_ledger_write(1.0 + group.STORE_DELAY_S - 0.001) is None
    store = one.take_ledger_write(1.0 + group.STORE_DELAY_S)
    assert store is not None
    assert not store.append
    assert list(store.changes["decisions"].puts) == [make_decide().txid]
    assert store.applied == (one.applied_index, one.applied_term)


@pytest.mark.parametrize(("count", "stored"), [(4, False), (5, True)])
def test_full_batch_of_decisions_is_stored_immediately(
    count: int, stored: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group, "UNSTORED_DECISIONS_MAX", 5)
    one = make_stored_node()
    for i in range(count):
        one.propose(make_decide(i), 9.0, lambda _: None)
    assert any(store.changes for store in settle(one, 1.0)) is stored


def test_compaction_never_passes_stored_ledger() -> None:
    bounds = NodeBounds(log_tail_entries=4, log_compact_slack=2)
    one = make_single_node(bounds)
    cuts = 0
    for i in range(40):
        one.propose(make_decide(i), 99.0, lambda _: None)
        for store in settle(one, 1.0 + i / 100):
            if store.drop_log_before is not None:
                cuts += 1
                assert store.applied is not None
                assert store.drop_log_before <= store.applied[0] - bounds.log_tail_entries
                assert store.drop_log_before == one.log.first_index
    assert cuts > 5
    assert len(one.log) <= bounds.log_tail_entries + 2 * bounds.log_compact_slack + 1


@pytest.mark.parametrize("slack", [5, 1000])
def test_log_is_also_compacted_by_size(slack: int) -> None:
    one = make_single_node(NodeBounds(log_tail_bytes=2_000, log_compact_slack=slack))
    for i in range(60):
        one.propose(make_decide(i, reason="x" * 400), 99.0, lambda _: None)
        settle(one, 1.0 + i / 10)
    assert len(one.log) < 20


def test_deferred_ledger_write_is_overdue_after_maximum_delay() -> None:
    one = make_stored_node()
    one.propose(make_decide(), 99.0, lambda _: None)
    ready = one.step(1.0)
    assert ready.write is not None
    one.on_stored(ready.write, 1.0)
    one.apply(1.0)
    one.step(1.0)
    one.apply(1.0)
    assert not one.ledger_is_overdue(1.0 + 8 * group.STORE_DELAY_S - 0.001)
    assert one.ledger_is_overdue(1.0 + 8 * group.STORE_DELAY_S + 0.001)


def test_new_entries_are_acked_before_old_ones_apply() -> None:
    """A follower syncs and acknowledges new entries without applying the old ones first; but it applies
    before it goes on.
    """
    one = make_single_node()
    answers: list[Any] = []
    one.propose(make_decide(), 9.0, answers.append)
    ready = one.step(1.0)
    assert ready.write is not None
    one.on_stored(ready.write, 1.0)
    one.apply(1.0)
    one.step(1.0)
    assert answers == []
    with pytest.raises(Halt, match="before the last one's entries were applied"):
        one.step(1.0)
    one.apply(1.0)
    assert len(answers) == 1


# -- copies of the ledger ---------------------------------------------------------------------------------------------


def test_snapshot_is_installed_only_if_newer() -> None:
    one = make_single_node()
    index, term = one.applied_index, one.applied_term
    assert not one.needs_snapshot(index, term)
    assert not one.needs_snapshot(index - 1, term)
    assert one.needs_snapshot(index + 1, term)
    with pytest.raises(Halt, match="applied or acknowledged"):
        one.on_snapshot_installed(Ledger(), index, term)
    one.on_snapshot_installed(Ledger(), index + 1, term)
    assert (one.applied_index, one.log.first_index, one.log.last_index) == (index + 1,) * 3


def test_late_snapshot_keeps_acknowledged_entries() -> None:
    """A new leader sent the entries instead, and relies on this node for those after the snapshot (Raft section 7)."""
    world = World(3, seed=1)
    leader = world.elect()
    behind = next(n for n in world.running if n != leader)
    for _ in range(4):
        world.decide(leader)
        world.run(0.1)
    world.isolate(leader)
    world.until(lambda: world.leader not in (None, leader))
    replica_behind = world.replica(behind)
    last, applied = replica_behind.log.last_index, replica_behind.applied_index
    replica_behind.log.add(b"\x01", last + 1, replica_behind.raft.term)  # sent, synced and acknowledged, not committed
    replica_behind.log.add(b"\x01", last + 2, replica_behind.raft.term)
    world.turn(behind)
    assert replica_behind.applied_index == applied
    assert not replica_behind.needs_snapshot(last + 1, replica_behind.raft.term)
    assert replica_behind.needs_snapshot(last + 1, replica_behind.raft.term + 1), (
        "a log that contradicts the copy gives way"
    )


def test_proposals_survive_snapshot_install() -> None:
    world = World(3, seed=4, bounds=NodeBounds(log_tail_entries=2, log_compact_slack=1))
    leader = world.elect()
    behind = next(n for n in world.running if n != leader)
    world.isolate(behind)
    waiting = world.decide(behind, wait=60.0)
    for _ in range(20):
        world.decide(leader)
        world.run(0.1)
    world.heal()
    world.until(lambda: world.installs > 0 and world.answer(waiting) is not None)
    assert world.verdict(waiting) is Verdict.COMMIT
    world.until(lambda: world.settled(world.running))
    assert world.table(behind) == world.table(leader)
    assert world.replica(behind).ledger.state(waiting) is State.COMMITTED


@pytest.mark.parametrize("tail", [{"log_tail_entries": 5}, {"log_tail_bytes": 1_000}], ids=["entries", "bytes"])
def test_leader_keeps_entries_during_snapshot_transfer(tail: dict[str, int]) -> None:
    """Otherwise a follower under continuous load would need one snapshot after another."""
    world = World(3, seed=4, bounds=NodeBounds(log_compact_slack=2, **tail))
    leader = world.elect()
    behind = next(n for n in world.running if n != leader)

    def decide(times: int) -> None:
        for _ in range(times):
            world.decide(leader)
            world.turns(2)
            world.now += 0.06

    world.isolate(behind)
    decide(40)
    world.heal()
    decide(60)  # none of this brings a copy to its end
    assert world.copies
    world.until(lambda: world.installs)
    assert world.replica(leader).log.first_index <= world.replica(behind).applied_index
    world.until(lambda: world.settled(world.running))
    decide(20)
    assert len(world.replica(leader).log) < 30, "it is cut again"


def test_stalled_snapshot_transfer_keeps_log_bounded() -> None:
    bounds = NodeBounds(log_tail_entries=5, log_compact_slack=2, log_returning_entries=50, log_cut_entries_max=10)
    world = World(3, seed=4, bounds=bounds)
    leader = world.elect()
    behind = next(n for n in world.running if n != leader)
    world.isolate(behind)
    lengths = []
    for number in range(200):
        if number == 40:
            world.heal()
        world.decide(leader)
        world.turns(2)
        world.now += 0.06
        lengths.append(len(world.replica(leader).log))
    assert 40 < max(lengths) < 70
    assert max(before - after for before, after in pairwise(lengths)) <= 10


def test_stalled_snapshot_transfer_does_not_fill_disk() -> None:
    """A node whose disk is full halts, and the next leader would fill its own."""
    world = World(3, seed=4, bounds=NodeBounds(log_tail_entries=5, log_compact_slack=2))
    leader = world.elect()
    world.isolate(next(n for n in world.running if n != leader))
    lengths = []
    for number in range(120):
        if number == 40:
            world.heal()
        world.replica(leader)._has_room = lambda is_full=number >= 80: not is_full
        world.decide(leader)
        world.turns(2)
        world.now += 0.06
        lengths.append(len(world.replica(leader).log))
    assert max(lengths) > 40
    assert lengths[-1] < 20


def test_proposal_covered_by_snapshot_completes() -> None:
    """Its entry is never applied on this node, so it is proposed again and gets the recorded result."""
    world = World(3, seed=4, bounds=NodeBounds(log_tail_entries=2, log_compact_slack=1))
    leader = world.elect()
    behind = next(n for n in world.running if n != leader)
    txid = world.decide(behind, wait=60.0)
    world.turn(behind)
    world.deliver_all(behind, leader)
    world.sever(leader, behind)
    for _ in range(20):
        world.decide(leader)
        world.run(0.02)
    assert world.replica(behind).ledger.state(txid) is State.UNDECIDED
    world.cut.clear()
    world.link(leader, behind)
    world.until(lambda: world.answer(txid) is not None, seconds=5.0)
    assert world.installs > 0
    assert world.verdict(txid) is Verdict.COMMIT


def test_store_soon_skips_ledger_write_delay() -> None:
    one = make_stored_node()
    assert one.store_soon() == one.stored_index
    one.propose(make_decide(), 9.0, lambda _: None)
    settle(one, 1.0)
    assert one.take_ledger_write(1.1) is None
    assert one.store_soon() == one.applied_index
    write = one.take_ledger_write(1.1)
    assert write is not None
    assert one.store_soon() > one.stored_index
    one.on_stored(write, 1.1)
    assert one.store_soon() == one.stored_index
