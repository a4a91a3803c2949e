"""Sagas: expected transcripts, and every order of events for three steps."""

import copy
from collections.abc import Iterator

import pytest

from raftcoord.core.protocols.results import NoSuchResult, check_references, resolve_references
from raftcoord.core.protocols.saga import Saga
from raftcoord.core.protocols.two_phase import (
    BranchAcknowledged,
    BranchVoted,
    Deliver,
    Effect,
    Event,
    Lost,
    PrepareDeadline,
    ProposalDecided,
    ProposalNotKnown,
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
from raftcoord.errors import LocalProtocolError
from raftcoord.types import TxId, Verdict, Vote

TXID = TxId.new(1_700_000_000_000, bytes(10))
STEPS = ("order", "stock", "payment")


def stands(verdict: Verdict, *branches: str) -> DecideResult:
    made = Decision(TXID, verdict, branches, branches, "", "", 0, 3, 7)
    return DecideResult(made.state, made, True)


# -- transcripts --------------------------------------------------------------------------------------------------

ALL_WELL = """
start                           do order
order yes                       do stock
stock yes                       do payment
payment yes                     propose COMMIT: order stock payment
COMMIT order stock payment      reply COMMITTED, tell COMMIT: order stock payment
"""

THE_LAST_REFUSES = """
start                           do order
order yes                       do stock
stock yes                       do payment
payment no                      propose ABORT: order stock
ABORT order stock               reply ABORTED, tell ABORT: stock
stock done                      tell ABORT: order
order done                      -
"""

NO_ANSWER_MAY_BE_A_YES = """
start                           do order
order yes                       do stock
stock lost                      propose ABORT: order stock
ABORT order stock               reply ABORTED, tell ABORT: stock
stock done                      tell ABORT: order
"""

ONE_THAT_HAS_ONLY_READ_HAS_NOTHING_TO_TAKE_BACK = """
start                           do order
order read-only                 do stock
stock yes                       do payment
payment no                      propose ABORT: stock
ABORT stock                     reply ABORTED, tell ABORT: stock
"""

SOMEBODY_HAS_ABORTED_IT_MEANWHILE = """
start                           do order
order yes                       do stock
stock yes                       do payment
payment yes                     propose COMMIT: order stock payment
ABORT                           reply ABORTED, tell ABORT: payment
payment done                    tell ABORT: stock
"""

AT_THE_DEADLINE_THE_REST_IS_TOLD = """
start                           do order
order yes                       do stock
stock yes                       do payment
too late                        propose ABORT: order stock payment
ABORT order stock payment       reply ABORTED, tell ABORT: payment
the end                         tell ABORT: stock order
payment done                    -
"""

TRANSCRIPTS = {name.lower(): text for name, text in tuple(globals().items()) if name.isupper() and "\n" in str(text)}


def event_of(text: str) -> Event:
    match text.split():
        case ["start"]:
            return Started()
        case ["too", "late"]:
            return PrepareDeadline(100)
        case ["the", "end"]:
            return ReplyDeadline()
        case [("COMMIT" | "ABORT") as verdict, *names]:
            return ProposalDecided(stands(Verdict[verdict], *names))
        case [name, "done"]:
            return BranchAcknowledged(name)
        case [name, "lost"]:
            return Lost(name, "its connection was lost")
        case [name, said]:
            votes = {"yes": Vote.yes(), "no": Vote.no("sold out"), "read-only": Vote.read_only()}
            return BranchVoted(name, votes[said])
    raise AssertionError(text)


def shown(effect: Effect) -> str:
    match effect:
        case SendPrepare(branch):
            return f"do {branch}"
        case ProposeDecide(verdict, branches):
            return f"propose {verdict.name}: {' '.join(branches) or '-'}"
        case Deliver(verdict, branches):
            return f"tell {verdict.name}: {' '.join(branches)}"
        case Reply(result):
            return f"reply {result.state}"
    return type(effect).__name__


@pytest.mark.parametrize("name", TRANSCRIPTS)
def test_saga_returns_expected_actions_for_each_event_sequence(name: str) -> None:
    saga = Saga(STEPS)
    written = TRANSCRIPTS[name].strip().splitlines()
    told = [f"{line[:32]}{', '.join(map(shown, saga.handle(event_of(line[:32])))) or '-'}" for line in written]
    assert told == written
    assert saga.done == (written[-1].endswith("-") or name.startswith(("all", "no_", "one")))


# -- every order of events ----------------------------------------------------------------------------------------


class Told:
    """A saga with the events it has received and the effects it has produced."""

    def __init__(self) -> None:
        self.saga = Saga(STEPS)
        self.asked: tuple[str, ...] = ()
        self.done: frozenset[str] = frozenset()
        """The steps that may have been executed."""
        self.answered: frozenset[str] = frozenset()
        self.proposal: ProposeDecide | None = None
        self.result: DecideResult | None = None
        self.undone: tuple[str, ...] = ()
        self.acknowledged: frozenset[str] = frozenset()
        self.once: frozenset[type] = frozenset()
        self.replies = 0

    def key(self) -> object:
        return (
            (self.saga.phase, *self.saga.ballots.values(), *self.saga._to_undo, self.asked, self.done, self.answered),
            (self.proposal, self.result, self.undone, self.acknowledged, self.once, self.replies),
        )

    def possible(self) -> Iterator[Event]:
        for step in self.asked:
            if step not in self.answered:
                yield from (BranchVoted(step, vote) for vote in (Vote.yes(), Vote.no("no"), Vote.read_only()))
                yield Lost(step, "gone")
        for deadline in (PrepareDeadline(1), *([ReplyDeadline()] if self.undone else ())):
            if type(deadline) not in self.once:
                yield deadline
        if self.proposal is not None and self.result is None and ProposalNotKnown not in self.once:
            yield ProposalNotKnown()
            yield ProposalDecided(stands(Verdict.ABORT, *self.proposal.branches))
            yield ProposalDecided(stands(Verdict.ABORT))
            yield ProposalDecided(stands(Verdict.COMMIT, "somebody-else"))
            yield ProposalDecided(FORGOTTEN)
            if self.proposal.verdict is Verdict.COMMIT:
                yield ProposalDecided(stands(Verdict.COMMIT, *self.proposal.branches))
        for step in self.undone:
            if step not in self.acknowledged:
                yield BranchAcknowledged(step)

    def after(self, event: Event) -> Told:
        made = copy.copy(self)
        made.saga = copy.copy(self.saga)
        made.saga.ballots, made.saga._to_undo = dict(self.saga.ballots), list(self.saga._to_undo)
        effects = made.saga.handle(event)
        match event:
            case BranchVoted(step, vote):
                made.answered |= {step}
                if vote != Vote.yes() and self.proposal is None:  # later voters still receive the abort
                    made.done -= {step}
            case Lost(step):
                made.answered |= {step}
            case ProposalDecided(result):
                made.result = result
            case BranchAcknowledged(step):
                made.acknowledged |= {step}
        made.once |= {type(event)}
        for effect in effects:
            made.see(effect)
        return made

    def see(self, effect: Effect) -> None:
        match effect:
            case SendPrepare(step):
                assert self.proposal is None, "a step is begun after the decision was proposed"
                assert step == STEPS[len(self.asked)], "a step out of turn"
                assert set(self.asked) <= self.answered, "two steps at a time"
                self.asked += (step,)
                self.done |= {step}
            case ProposeDecide(verdict, branches):
                assert self.proposal is None
                assert set(branches) == self.done
                assert verdict is Verdict.ABORT or set(self.asked) == set(STEPS)
                self.proposal = effect
            case Deliver(Verdict.ABORT, branches):
                assert self.result is not None, "a step is taken back before that stands"
                for step in branches:
                    assert step in self.done - set(self.undone)
                    later = {each for each in self.undone if STEPS.index(each) > STEPS.index(step)}
                    assert later <= self.acknowledged or ReplyDeadline in self.once, "taken back before a later step"
                    self.undone += (step,)
            case Reply() | ReplyInDoubt() | ReplyTxidUsed():
                self.replies += 1


def test_saga_commits_or_fully_compensates_in_any_order() -> None:
    seen: set[object] = set()
    ends = 0
    todo = [Told().after(Started())]
    while todo:
        world = todo.pop()
        if world.key() in seen:
            continue
        seen.add(world.key())
        if not world.saga.done:
            todo += [world.after(event) for event in world.possible()]
            continue
        ends += 1
        assert world.replies == 1
        decision = world.result.decision if world.result is not None else None
        committed = (
            decision is not None and decision.verdict is Verdict.COMMIT and "somebody-else" not in decision.branches
        )
        if world.result is not None:
            assert set(world.undone) == (set() if committed else world.done)
    assert ends > 100


# -- results ------------------------------------------------------------------------------------------------------


def test_later_step_receives_earlier_result() -> None:
    results = {"orders": {"number": 17, "items": [{"id": "a"}, {"id": "b"}]}, "stock": None}
    assert resolve_references(
        {"order": {"$result": "orders.number"}, "n": [1, {"$result": "orders.items.1.id"}]}, results
    ) == {
        "order": 17,
        "n": [1, "b"],
    }
    assert resolve_references({"$result": "orders"}, results) == results["orders"]
    assert resolve_references({"$result": "stock"}, results) is None
    plain = {"a": [1, None, b"x"], "$result": 1, "more": 2}
    assert resolve_references(plain, results) == plain


@pytest.mark.parametrize(
    "wrong", ["orders.price", "orders.items.2", "orders.items.x", "orders.items.²", "stock.number", "orders.number.x"]
)
def test_missing_result_error_names_reference(wrong: str) -> None:
    results = {"orders": {"number": 17, "items": [1, 2]}, "stock": None}
    with pytest.raises(NoSuchResult, match="has returned no '"):
        resolve_references([{"$result": wrong}], results)


@pytest.mark.parametrize(
    "steps",
    [
        {"a": {"$result": "b.x"}, "b": 1},
        {"a": {"x": [{"$result": "a"}]}},
        {"a": 1, "b": {"$result": 7}},
        {"a": 1, "b": {"$result": "a", "and": "more"}},
        {"a": 1, "b": {"$result": "nobody.x"}},
    ],
)
def test_unresolvable_reference_is_rejected_before_start(steps: dict[str, object]) -> None:
    with pytest.raises(LocalProtocolError, match="which is not a result of an earlier step"):
        check_references(steps)
