"""Two-phase commit of one transaction: every order of events for up to three branches, and the rules one by one."""

import copy
import typing
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

import pytest

from raftcoord import limits
from raftcoord.core.protocols.two_phase import (
    BALLOTS,
    MOVES,
    REPLIES,
    Ballot,
    BranchAcknowledged,
    BranchVoted,
    Coordinator,
    Deliver,
    Effect,
    Event,
    Lost,
    Move,
    NotBegun,
    Phase,
    PrepareDeadline,
    ProposalDecided,
    ProposalNotKnown,
    ProposalOutcome,
    ProposeDecide,
    Reply,
    ReplyDeadline,
    ReplyInDoubt,
    ReplyTxidUsed,
    SendPrepare,
    Started,
)
from raftcoord.core.tables.decision import Decision
from raftcoord.core.tables.decisions import FORGOTTEN, DecideResult
from raftcoord.errors import AbortCause, Halt
from raftcoord.types import TxId, Verdict, Vote

TXID = TxId.new(1_700_000_000_000, bytes(10))
BOTH = (Verdict.COMMIT, Verdict.ABORT)


def stands(verdict: Verdict, *branches: str, first: bool = True) -> DecideResult:
    """Return the ledger's result for a recorded decision."""
    made = Decision(TXID, verdict, branches, branches, "", "", 0, 3, 7)
    return DecideResult(made.state, made, first)


# -- every order of events ----------------------------------------------------------------------------------------


@dataclass(frozen=True)
class World:
    """A coordinator with the events it has received and the effects it has produced."""

    coordinator: Coordinator
    asked: frozenset[str] = frozenset()
    answered: frozenset[str] = frozenset()
    prepare_deadline: bool = False
    proposal: ProposeDecide | None = None
    result: DecideResult | None = None
    fate_told: bool = False
    delivered: tuple[Deliver, ...] = ()
    acknowledged: frozenset[str] = frozenset()
    reply_deadline: bool = False
    replies: tuple[Effect, ...] = ()

    def key(self) -> object:
        """Return a key that is equal for states with the same future behaviour."""
        c = self.coordinator
        return (
            (c.phase, *c.ballots.values(), self.asked, self.answered, self.acknowledged),
            (self.prepare_deadline, self.proposal, self.result, self.fate_told),
            (self.delivered, self.replies),
        )

    def told(self) -> frozenset[str]:
        return frozenset(branch for deliver in self.delivered for branch in deliver.branches)


@dataclass
class Explorer:
    """Visits every reachable state once. ``ends`` holds the states in which the coordinator is done."""

    branches: tuple[str, ...]
    awaited: tuple[Verdict, ...]
    seen: set[object] = field(default_factory=set)
    ends: list[World] = field(default_factory=list)

    def explore(self) -> None:
        todo = [self.after(World(Coordinator(self.branches, awaited=self.awaited)), Started())]
        while todo:
            world = todo.pop()
            if world.key() in self.seen:
                continue
            self.seen.add(world.key())
            following = [self.after(world, event) for event in self.possible(world)]
            if world.coordinator.done:
                assert all(after.replies == world.replies and after.delivered == world.delivered for after in following)
                self.ends.append(world)
            else:
                todo += following

    def possible(self, world: World) -> Iterator[Event]:
        for branch in self.branches:
            if branch not in world.answered:
                yield BranchVoted(branch, Vote.yes())
                yield BranchVoted(branch, Vote.no("sold out"))
                yield BranchVoted(branch, Vote.read_only())
                yield Lost(branch, "its connection was lost")
        if not world.prepare_deadline:
            yield PrepareDeadline(100)
        if world.proposal is not None and not world.fate_told:
            yield ProposalNotKnown()
            yield from map(ProposalDecided, self.results(world.proposal))
        for branch in world.told() - world.acknowledged:
            yield BranchAcknowledged(branch)
        if world.delivered and not world.reply_deadline:
            yield ReplyDeadline()

    def results(self, proposal: ProposeDecide) -> Iterator[DecideResult]:
        yield stands(Verdict.ABORT, *proposal.branches)
        yield stands(Verdict.ABORT, first=False)
        yield stands(Verdict.COMMIT, "somebody-else", self.branches[0], first=False)
        yield FORGOTTEN
        if proposal.verdict is Verdict.COMMIT:
            yield stands(Verdict.COMMIT, *proposal.branches)
            yield stands(Verdict.COMMIT, *reversed(proposal.branches), first=False)

    def after(self, world: World, event: Event) -> World:
        coordinator = clone(world.coordinator)
        ballots_before = dict(coordinator.ballots)
        effects = coordinator.handle(event)
        made = replace(world, coordinator=coordinator)
        match event:
            case BranchVoted(branch) | Lost(branch):
                made = replace(made, answered=made.answered | {branch})
            case PrepareDeadline():
                made = replace(made, prepare_deadline=True)
            case ProposalDecided(result):
                made = replace(made, fate_told=True, result=result)
            case ProposalNotKnown():
                made = replace(made, fate_told=True)
            case BranchAcknowledged(branch):
                made = replace(made, acknowledged=made.acknowledged | {branch})
            case ReplyDeadline():
                made = replace(made, reply_deadline=True)
        for effect in effects:
            made = self.check(made, effect, ballots_before)
        return made

    def check(self, world: World, effect: Effect, ballots: dict[str, Ballot]) -> World:
        """Check the guarantees listed in the docstring of two_phase.py."""
        now = world.coordinator.ballots
        match effect:
            case SendPrepare(branch):
                assert world.proposal is None, "a prepare after the proposal"
                assert branch not in world.asked, "a second prepare"
                return replace(world, asked=world.asked | {branch})
            case ProposeDecide(verdict, branches, reason, branch):
                assert world.proposal is None, "a second proposal"
                if verdict is Verdict.COMMIT:
                    assert set(now.values()) <= {Ballot.YES, Ballot.READ_ONLY}
                    assert set(branches) == {b for b, ballot in now.items() if ballot is Ballot.YES}
                    assert (reason, branch) == ("", "")
                else:
                    may = {b for b, ballot in now.items() if ballot in (Ballot.YES, Ballot.ASKED, Ballot.SILENT)}
                    assert set(branches) == may
                    assert set(branches) <= world.asked
                    assert reason
                    assert branch in self.branches
                return replace(world, proposal=effect)
            case Deliver(verdict, branches):
                assert world.result is not None, "a delivery before anything stands"
                assert world.proposal is not None
                decision = world.result.decision
                assert set(branches) <= set(world.proposal.branches)
                if verdict is Verdict.COMMIT:
                    assert decision is not None
                    assert decision.verdict is Verdict.COMMIT
                    assert set(branches) == set(decision.branches)
                elif decision is not None and decision.verdict is Verdict.COMMIT:
                    assert not set(branches) & set(decision.branches), "ABORT to a branch of a COMMIT"
                return replace(world, delivered=(*world.delivered, effect))
            case Reply(result) | ReplyTxidUsed(result):
                assert result is world.result, "an answer that the ledger did not give"
                if isinstance(effect, Reply) and result.decision and result.decision.verdict in self.awaited:
                    assert world.told() <= world.acknowledged or world.reply_deadline
                return replace(world, replies=(*world.replies, effect))
            case ReplyInDoubt():
                assert world.result in (None, FORGOTTEN)
                return replace(world, replies=(*world.replies, effect))


def clone(coordinator: Coordinator) -> Coordinator:
    made = copy.copy(coordinator)
    made.ballots = dict(coordinator.ballots)
    made._waiting_for = set(coordinator._waiting_for)
    return made


@pytest.mark.parametrize("awaited", [(), (Verdict.COMMIT,), BOTH])
@pytest.mark.parametrize("branches", [("a",), ("a", "b"), ("a", "b", "c")])
def test_invariants_hold_for_every_event_order(branches: tuple[str, ...], awaited: tuple[Verdict, ...]) -> None:
    explorer = Explorer(branches, awaited)
    explorer.explore()
    assert explorer.ends
    for end in explorer.ends:
        assert end.coordinator.done
        assert end.proposal is not None
        assert len(end.replies) == 1
        if end.result is None:
            assert end.replies == (ReplyInDoubt(),)
            assert not end.delivered
        else:
            named = end.result.decision.branches if end.result.decision else ()
            owed = set(end.proposal.branches)
            if isinstance(end.replies[0], ReplyTxidUsed):
                owed -= set(named)
            assert end.told() == owed


def test_exploration_covers_all_phases_and_replies() -> None:
    explorer = Explorer(("a", "b"), awaited=BOTH)
    explorer.explore()
    met = {key[0][0] for key in explorer.seen}  # type: ignore[index]
    assert met == set(Phase) - {Phase.NEW}
    proposals = {(end.proposal.verdict, type(end.replies[0])) for end in explorer.ends if end.proposal}
    assert proposals == {(v, r) for v in Verdict for r in (Reply, ReplyTxidUsed, ReplyInDoubt)}


def test_abort_while_waiting_for_locks_includes_no_branches() -> None:
    """The transaction was still waiting for its locks, so no prepare was sent."""
    expected = ProposeDecide(Verdict.ABORT, (), "the lock is not free", "", AbortCause.LOCKED)
    assert Coordinator("ab").handle(NotBegun("the lock is not free", "", AbortCause.LOCKED)) == [expected]


# -- the tables ---------------------------------------------------------------------------------------------------

ANY_EVENT: dict[type, Event] = {
    Started: Started(),
    NotBegun: NotBegun("its lock is not free"),
    BranchVoted: BranchVoted("a", Vote.yes()),
    Lost: Lost("a", "gone"),
    PrepareDeadline: PrepareDeadline(1),
    ProposalDecided: ProposalDecided(FORGOTTEN),
    ProposalNotKnown: ProposalNotKnown(),
    BranchAcknowledged: BranchAcknowledged("a"),
    ReplyDeadline: ReplyDeadline(),
}


def in_phase(phase: Phase) -> Coordinator:
    made = Coordinator(["a", "b"], awaited=BOTH)
    steps: list[Event] = [
        Started(),
        Lost("b", "gone"),
        ProposalDecided(stands(Verdict.ABORT, "a", "b")),
        ReplyDeadline(),
    ]
    for event in steps:
        if made.phase is phase:
            break
        made.handle(event)
    assert made.phase is phase
    return made


@pytest.mark.parametrize("phase", Phase)
@pytest.mark.parametrize("kind", typing.get_args(Event))
def test_unexpected_event_halts(phase: Phase, kind: type) -> None:
    coordinator = in_phase(phase)
    if (phase, kind) in MOVES:
        coordinator.handle(ANY_EVENT[kind])
    else:
        with pytest.raises(Halt, match=f"{phase.value} was given {kind.__name__}"):
            coordinator.handle(ANY_EVENT[kind])
        assert coordinator.phase is phase


def test_transition_table_drives_coordinator(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(MOVES, (Phase.PREPARING, PrepareDeadline), Move.DOUBT)
    assert [type(effect) for effect in in_phase(Phase.PREPARING).handle(PrepareDeadline(1))] == [ReplyInDoubt]


def test_transition_tables_cover_all_enum_values() -> None:
    assert set(MOVES.values()) == set(Move)
    assert {Ballot.WAITING, *BALLOTS.values()} == set(Ballot)
    assert {meaning for _, meaning in REPLIES} == set(ProposalOutcome)


def test_vote_from_unknown_branch_halts() -> None:
    with pytest.raises(Halt, match="'z' said 'yes'"):
        preparing("a").handle(BranchVoted("z", Vote.yes()))


def test_branch_cannot_vote_twice() -> None:
    coordinator = preparing("a", "b")
    coordinator.handle(BranchVoted("a", Vote.yes()))
    with pytest.raises(Halt, match="'a' said 'no'"):
        coordinator.handle(BranchVoted("a", Vote.no("after all")))


def test_commit_after_own_abort_proposal_reports_txid_used() -> None:
    coordinator = preparing("a", "b")
    coordinator.handle(Lost("b", "gone"))
    effects = coordinator.handle(ProposalDecided(stands(Verdict.COMMIT, "a", "b", first=False)))
    assert [type(effect) for effect in effects] == [ReplyTxidUsed]


# -- the rules, one by one ----------------------------------------------------------------------------------------


def preparing(*branches: str, awaited: tuple[Verdict, ...] = ()) -> Coordinator:
    made = Coordinator(branches, awaited=awaited)
    assert made.handle(Started()) == [SendPrepare(branch) for branch in branches]
    return made


def proposal(effects: list[Effect]) -> ProposeDecide:
    (effect,) = effects
    assert isinstance(effect, ProposeDecide)
    return effect


def test_unanimous_yes_proposes_commit() -> None:
    coordinator = preparing("a", "b")
    assert coordinator.handle(BranchVoted("b", Vote.yes())) == []
    assert proposal(coordinator.handle(BranchVoted("a", Vote.yes()))) == ProposeDecide(
        Verdict.COMMIT, ("a", "b"), "", ""
    )


def test_read_only_branch_is_omitted_from_commit() -> None:
    coordinator = preparing("a", "b")
    coordinator.handle(BranchVoted("a", Vote.read_only()))
    assert proposal(coordinator.handle(BranchVoted("b", Vote.yes()))).branches == ("b",)


def test_commit_lists_no_branches_if_all_vote_read_only() -> None:
    coordinator = preparing("a")
    assert proposal(coordinator.handle(BranchVoted("a", Vote.read_only()))) == ProposeDecide(Verdict.COMMIT, (), "", "")
    result = stands(Verdict.COMMIT)
    assert coordinator.handle(ProposalDecided(result)) == [Reply(result)]


def test_voting_no_aborts_with_branch_and_reason() -> None:
    coordinator = preparing("a", "b", "c")
    coordinator.handle(BranchVoted("a", Vote.yes()))
    made = proposal(coordinator.handle(BranchVoted("b", Vote.no("alice has only 5"))))
    assert made == ProposeDecide(Verdict.ABORT, ("a", "c"), "alice has only 5", "b", AbortCause.VOTED_NO)


def test_voting_no_without_reason_uses_default_reason() -> None:
    assert "no reason" in proposal(preparing("a").handle(BranchVoted("a", Vote.no("")))).reason


def test_branch_with_lost_vote_receives_abort() -> None:
    made = proposal(preparing("a", "b").handle(Lost("b", "its connection was lost")))
    assert made.verdict is Verdict.ABORT
    assert made.branches == ("a", "b")
    assert made.reason == "participant 'b' gave no vote: its connection was lost"


def test_vote_timeout_aborts_and_names_late_branch() -> None:
    coordinator = preparing("a", "b")
    coordinator.handle(BranchVoted("a", Vote.yes()))
    made = proposal(coordinator.handle(PrepareDeadline(4000)))
    assert made == ProposeDecide(
        Verdict.ABORT, ("a", "b"), "participant 'b' did not vote within 4000 ms", "b", AbortCause.NO_ANSWER
    )


def test_yes_vote_after_abort_proposal_is_ignored() -> None:
    coordinator = preparing("a")
    coordinator.handle(PrepareDeadline(100))
    assert coordinator.handle(BranchVoted("a", Vote.yes())) == []
    result = stands(Verdict.ABORT, "a")
    assert coordinator.handle(ProposalDecided(result)) == [Reply(result), Deliver(Verdict.ABORT, ("a",))]


def test_late_commit_loses_to_presumed_abort() -> None:
    coordinator = preparing("a", "b")
    coordinator.handle(BranchVoted("a", Vote.yes()))
    coordinator.handle(BranchVoted("b", Vote.yes()))
    result = stands(Verdict.ABORT, first=False)
    assert coordinator.handle(ProposalDecided(result)) == [Reply(result), Deliver(Verdict.ABORT, ("a", "b"))]


def test_commit_with_other_branches_reports_txid_used() -> None:
    coordinator = preparing("a", "b")
    coordinator.handle(BranchVoted("a", Vote.yes()))
    coordinator.handle(BranchVoted("b", Vote.yes()))
    result = stands(Verdict.COMMIT, "b", "c", first=False)
    assert coordinator.handle(ProposalDecided(result)) == [ReplyTxidUsed(result), Deliver(Verdict.ABORT, ("a",))]


def test_forgotten_txid_is_in_doubt_and_aborts_branches() -> None:
    coordinator = preparing("a")
    coordinator.handle(BranchVoted("a", Vote.yes()))
    effects = coordinator.handle(ProposalDecided(FORGOTTEN))
    assert effects == [ReplyInDoubt(), Deliver(Verdict.ABORT, ("a",))]


def test_unconfirmed_proposal_is_in_doubt_without_delivery() -> None:
    coordinator = preparing("a")
    coordinator.handle(BranchVoted("a", Vote.yes()))
    assert coordinator.handle(ProposalNotKnown()) == [ReplyInDoubt()]
    assert coordinator.done


def test_wait_completed_replies_after_last_ack() -> None:
    coordinator = preparing("a", "b", awaited=BOTH)
    coordinator.handle(BranchVoted("a", Vote.yes()))
    coordinator.handle(BranchVoted("b", Vote.yes()))
    result = stands(Verdict.COMMIT, "a", "b")
    assert coordinator.handle(ProposalDecided(result)) == [Deliver(Verdict.COMMIT, ("a", "b"))]
    assert coordinator.handle(BranchAcknowledged("b")) == []
    assert coordinator.handle(BranchAcknowledged("b")) == []
    assert coordinator.handle(BranchAcknowledged("a")) == [Reply(result)]


def test_wait_completed_returns_outcome_at_deadline() -> None:
    coordinator = preparing("a", awaited=BOTH)
    coordinator.handle(BranchVoted("a", Vote.yes()))
    result = stands(Verdict.COMMIT, "a")
    coordinator.handle(ProposalDecided(result))
    assert coordinator.handle(ReplyDeadline()) == [Reply(result, ("a",))]
    assert coordinator.handle(BranchAcknowledged("a")) == []


def test_abort_is_returned_at_once_if_only_commits_are_awaited() -> None:
    coordinator = preparing("a", awaited=(Verdict.COMMIT,))
    coordinator.handle(Lost("a", "gone"))
    result = stands(Verdict.ABORT, "a")
    assert coordinator.handle(ProposalDecided(result)) == [Reply(result), Deliver(Verdict.ABORT, ("a",))]


@pytest.mark.parametrize("extra", [0, 1])
def test_long_reason_is_truncated(extra: int) -> None:
    reason = "x" * (limits.REASON_LENGTH_MAX + extra)
    made = proposal(preparing("a").handle(BranchVoted("a", Vote(Vote.no("").kind, reason))))
    assert made.reason == reason[: limits.REASON_LENGTH_MAX]


def test_transaction_without_branches_halts() -> None:
    with pytest.raises(Halt, match="without branches"):
        Coordinator([])
