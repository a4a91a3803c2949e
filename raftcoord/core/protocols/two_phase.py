"""The coordinator of one transaction with two-phase commit: events in, effects out. No I/O, clock or randomness.

The coordinator asks every branch to prepare, counts the votes, and proposes one decision to the ledger. The ledger
decides, not the coordinator: a participant in doubt may have asked another node for the outcome, which may have
recorded ABORT. So there is one path: votes, one proposal, the recorded decision, reply and delivery. The caller gets
exactly one reply. Branches receive nothing before a decision is recorded.

- If a vote is late, or the node has stopped repeating its request, the coordinator proposes ABORT. The branch may be
  prepared; but as long as the ledger has no decision, it is always safe to propose ABORT.
- A COMMIT names the branches that voted yes. A read-only branch keeps nothing, and its vote has released it.
- An ABORT names all branches that may have prepared: those that voted yes, and those that were asked and have
  not answered.
- If every vote is read-only, the COMMIT is still recorded, without branches. Otherwise a later request for the outcome
  could record ABORT, although the caller got COMMITTED.
- Branches receive the recorded decision. It may differ from the proposal.
- If the ledger has a COMMIT with other branches or payloads, or a COMMIT although this coordinator proposed ABORT, then
  another transaction used the same txid. The caller gets an error that names it. Our branches that this COMMIT does not
  name receive ABORT. The coordinator that proposed it delivers it to the others.
- An ABORT with other payloads gives that error too, because its reason may not apply to ours.
- FORGOTTEN: the txid is now older than the horizon. A branch that is still prepared cannot belong to a forgotten COMMIT
  (see tables/decisions.py), so ours receive ABORT. But a node proposes again when a leader is lost, and the first
  proposal may have been recorded, carried out and forgotten by then. So the reply is that the outcome is in doubt.
- If the result of the proposal is unknown at the deadline, the reply is that the outcome is in doubt, and nothing is
  delivered, because a guess would be a second decision. If the ledger has a decision, the leader delivers it; if not,
  the branches ask for the outcome.

After ``Deliver`` other parts of the node repeat the outcome until each branch has acknowledged it, and report that to
the ledger. The coordinator then remains only for a caller that waits for the acknowledgements, and ends at
the deadline.

Three tables drive the coordinator: MOVES chooses the action for an event, BALLOTS the next state of a vote, and REPLIES
the reply to the caller. A missing key is a bug, which ``broken`` reports.
"""

import enum
from collections.abc import Container, Iterable
from typing import Final, NamedTuple

from raftcoord import limits
from raftcoord._internal.abort_reasons import no_vote_reason, vote_timeout_reason
from raftcoord.core.tables.decisions import DecideResult
from raftcoord.errors import AbortCause, broken, check
from raftcoord.types import State, Verdict, Vote, VoteKind

# -- events -------------------------------------------------------------------------------------------------------


class Started(NamedTuple):
    """The transaction starts. All its participants are connected."""


class NotBegun(NamedTuple):
    """Event: the transaction aborts before any prepare request is sent.

    ``branch`` names the disconnected participant that caused the abort, or is "".
    """

    reason: str
    branch: str = ""
    cause: AbortCause = AbortCause.OTHER


class BranchVoted(NamedTuple):
    """A branch has voted. ``may_be_prepared`` marks a no that followed a request with an unknown result."""

    branch: str
    vote: Vote
    may_be_prepared: bool = False


class Lost(NamedTuple):
    """Event: a branch will not vote, because its participant disconnected or failed.

    ``why`` becomes part of the abort reason.
    """

    branch: str
    why: str
    cause: AbortCause = AbortCause.CONNECTION_LOST


class PrepareDeadline(NamedTuple):
    """The wait for votes has timed out after ``after_ms``."""

    after_ms: int


class ProposalDecided(NamedTuple):
    """The ledger has applied the proposal and returned ``result``."""

    result: DecideResult


class ProposalNotKnown(NamedTuple):
    """Event: the proposal timed out, and may or may not be applied."""


class BranchAcknowledged(NamedTuple):
    """The branch has carried out the outcome."""

    branch: str


class ReplyDeadline(NamedTuple):
    """Event: the wait for the branches to acknowledge the outcome has timed out."""


Event = (
    Started
    | NotBegun
    | BranchVoted
    | Lost
    | PrepareDeadline
    | ProposalDecided
    | ProposalNotKnown
    | BranchAcknowledged
    | ReplyDeadline
)

# -- effects ------------------------------------------------------------------------------------------------------


class SendPrepare(NamedTuple):
    """Send a prepare request. The driver must report back once, with ``BranchVoted`` or ``Lost``."""

    branch: str


class ProposeDecide(NamedTuple):
    """Propose a decision. The driver must report back once, with ``ProposalDecided`` or ``ProposalNotKnown``."""

    verdict: Verdict
    branches: tuple[str, ...]
    reason: str
    branch: str
    cause: AbortCause | None = None
    code: str | None = None


class Reply(NamedTuple):
    """Return the recorded outcome to the caller. ``outstanding`` has the branches that it has waited for in vain."""

    result: DecideResult
    outstanding: tuple[str, ...] = ()


class ReplyTxidUsed(NamedTuple):
    """Report to the caller that another transaction has used the txid, and include its outcome."""

    result: DecideResult


class ReplyInDoubt(NamedTuple):
    """Report to the caller that the outcome is unknown."""


class Deliver(NamedTuple):
    """Resend the outcome to each branch until it is acknowledged, then report ``BranchAcknowledged``."""

    verdict: Verdict
    branches: tuple[str, ...]


Effect = SendPrepare | ProposeDecide | Reply | ReplyTxidUsed | ReplyInDoubt | Deliver

# -- states -------------------------------------------------------------------------------------------------------


class Phase(enum.Enum):
    NEW = "new"
    PREPARING = "preparing"
    DECIDING = "deciding"
    FINISHING = "finishing"
    DONE = "done"


class Ballot(enum.Enum):
    """The state of one branch's vote."""

    WAITING = "not asked yet"
    ASKED = "asked"
    YES = "yes"
    NO = "no"
    READ_ONLY = "read-only"
    SILENT = "no answer"


class BallotEvent(enum.Enum):
    """An event that changes a ballot."""

    ASKED = "asked"
    YES = "yes"
    NO = "no"
    READ_ONLY = "read-only"
    LOST = "lost"


class ProposalOutcome(enum.Enum):
    """How the recorded decision relates to this coordinator's proposal."""

    OURS = "COMMIT with our branches"
    ANOTHERS = "COMMIT of another transaction"
    ABORTED = "ABORT"
    ANOTHERS_ABORT = "ABORT of a transaction with other payloads"
    FORGOTTEN = "older than the horizon"


class Move(enum.Enum):
    """The coordinator's action for an event in a phase."""

    BEGIN = "ask for the first votes"
    GIVE_UP = "propose ABORT; no branch was asked"
    COUNT = "record the ballot; ask, propose or keep waiting"
    GIVE_UP_WAITING = "propose ABORT"
    CONCLUDE = "reply and deliver the recorded outcome"
    DOUBT = "reply in doubt, deliver nothing"
    TICK_OFF = "remove the branch from those to wait for"
    ANSWER = "reply with the recorded outcome"
    IGNORE = "too late to matter"


# -- the tables ---------------------------------------------------------------------------------------------------

MOVES: Final[dict[tuple[Phase, type[Event]], Move]] = {
    (Phase.NEW, Started): Move.BEGIN,
    (Phase.NEW, NotBegun): Move.GIVE_UP,
    #
    (Phase.PREPARING, BranchVoted): Move.COUNT,
    (Phase.PREPARING, Lost): Move.COUNT,
    (Phase.PREPARING, PrepareDeadline): Move.GIVE_UP_WAITING,
    #
    (Phase.DECIDING, BranchVoted): Move.IGNORE,
    (Phase.DECIDING, Lost): Move.IGNORE,
    (Phase.DECIDING, PrepareDeadline): Move.IGNORE,
    (Phase.DECIDING, ProposalDecided): Move.CONCLUDE,
    (Phase.DECIDING, ProposalNotKnown): Move.DOUBT,
    #
    (Phase.FINISHING, BranchVoted): Move.IGNORE,
    (Phase.FINISHING, Lost): Move.IGNORE,
    (Phase.FINISHING, PrepareDeadline): Move.IGNORE,
    (Phase.FINISHING, BranchAcknowledged): Move.TICK_OFF,
    (Phase.FINISHING, ReplyDeadline): Move.ANSWER,
    #
    (Phase.DONE, BranchVoted): Move.IGNORE,
    (Phase.DONE, Lost): Move.IGNORE,
    (Phase.DONE, PrepareDeadline): Move.IGNORE,
    (Phase.DONE, BranchAcknowledged): Move.IGNORE,
    (Phase.DONE, ReplyDeadline): Move.IGNORE,
}

BALLOTS: Final[dict[tuple[Ballot, BallotEvent], Ballot]] = {
    (Ballot.WAITING, BallotEvent.ASKED): Ballot.ASKED,
    (Ballot.ASKED, BallotEvent.YES): Ballot.YES,
    (Ballot.ASKED, BallotEvent.NO): Ballot.NO,
    (Ballot.ASKED, BallotEvent.READ_ONLY): Ballot.READ_ONLY,
    (Ballot.ASKED, BallotEvent.LOST): Ballot.SILENT,
}

REPLIES: Final[dict[tuple[Verdict, ProposalOutcome], tuple[type[Reply | ReplyTxidUsed | ReplyInDoubt], Verdict]]] = {
    # proposed        recorded              reply to caller   tell our branches
    (Verdict.COMMIT, ProposalOutcome.OURS): (Reply, Verdict.COMMIT),
    (Verdict.COMMIT, ProposalOutcome.ANOTHERS): (ReplyTxidUsed, Verdict.ABORT),
    (Verdict.COMMIT, ProposalOutcome.ABORTED): (Reply, Verdict.ABORT),
    (Verdict.COMMIT, ProposalOutcome.ANOTHERS_ABORT): (ReplyTxidUsed, Verdict.ABORT),
    (Verdict.COMMIT, ProposalOutcome.FORGOTTEN): (ReplyInDoubt, Verdict.ABORT),
    (Verdict.ABORT, ProposalOutcome.ANOTHERS): (ReplyTxidUsed, Verdict.ABORT),
    (Verdict.ABORT, ProposalOutcome.ABORTED): (Reply, Verdict.ABORT),
    (Verdict.ABORT, ProposalOutcome.ANOTHERS_ABORT): (ReplyTxidUsed, Verdict.ABORT),
    (Verdict.ABORT, ProposalOutcome.FORGOTTEN): (ReplyInDoubt, Verdict.ABORT),
}

_BALLOT_EVENT_BY_VOTE: Final = {
    VoteKind.YES: BallotEvent.YES,
    VoteKind.NO: BallotEvent.NO,
    VoteKind.READ_ONLY: BallotEvent.READ_ONLY,
}
_MAY_HAVE_PREPARED: Final = frozenset({Ballot.ASKED, Ballot.YES, Ballot.SILENT})
_COMMIT_BALLOTS: Final = frozenset({Ballot.YES, Ballot.READ_ONLY})

# -- the machine --------------------------------------------------------------------------------------------------


class Coordinator:
    """The two-phase commit state machine for one transaction. ``branches`` must be non-empty and unique.

    The reply for a verdict in ``awaited`` waits for all acknowledgements. For ``digest``, see Decide.
    """

    __slots__ = ("_awaited", "_digest", "_proposed", "_result", "_waiting_for", "ballots", "phase")

    def __init__(self, branches: Iterable[str], *, awaited: Container[Verdict] = (), digest: str | None = None) -> None:
        self.phase = Phase.NEW
        self.ballots: dict[str, Ballot] = dict.fromkeys(branches, Ballot.WAITING)
        self._awaited = awaited
        self._digest = digest
        self._proposed: ProposeDecide | None = None
        self._result: DecideResult | None = None
        self._waiting_for: set[str] = set()
        check(bool(self.ballots), "a transaction without branches")

    @property
    def done(self) -> bool:
        """Whether the transaction has finished, so that further events have no effect."""
        return self.phase is Phase.DONE

    def handle(self, event: Event) -> list[Effect]:
        """Return the effects of ``event``, in order."""
        move = MOVES.get((self.phase, type(event)))
        if move is None:
            broken(f"a coordinator that is {self.phase.value} was given {type(event).__name__}")
        match move, event:  # the table chooses the move; the event supplies its arguments
            case Move.COUNT, BranchVoted(branch, vote, False):
                return self._on_vote(branch, vote)
            case Move.COUNT, BranchVoted(branch, vote):
                self._update_ballot(branch, BallotEvent.LOST)
                return self._abort_after_no(branch, vote)
            case Move.COUNT, Lost(branch, why, cause):
                self._update_ballot(branch, BallotEvent.LOST)
                return self._abort(no_vote_reason(branch, why), branch, cause)
            case Move.BEGIN, _:
                self.phase = Phase.PREPARING
                return self._request_votes()
            case Move.CONCLUDE, ProposalDecided(result):
                return self._conclude(result)
            case Move.TICK_OFF, BranchAcknowledged(branch):
                self._waiting_for.discard(branch)
                return [] if self._waiting_for else self._reply_to_caller()
            case Move.GIVE_UP, NotBegun(reason, branch, cause):
                return self._abort(reason, branch, cause)
            case Move.GIVE_UP_WAITING, PrepareDeadline(after_ms):
                return self._abort(*self._describe_late_vote(after_ms), AbortCause.NO_ANSWER)
            case Move.DOUBT, _:
                self.phase = Phase.DONE
                return [ReplyInDoubt()]
            case Move.ANSWER, _:
                return self._reply_to_caller()
            case Move.IGNORE, _:
                return []
        broken(f"the move {move.name} cannot handle {type(event).__name__}")

    # -- phase one ------------------------------------------------------------------------------------------------

    def _request_votes(self) -> list[Effect]:
        return [self._ask(branch) for branch in self.ballots]

    def _ask(self, branch: str) -> Effect:
        self._update_ballot(branch, BallotEvent.ASKED)
        return SendPrepare(branch)

    def _on_vote(self, branch: str, vote: Vote) -> list[Effect]:
        self._update_ballot(branch, _BALLOT_EVENT_BY_VOTE[vote.kind])
        if vote.kind is VoteKind.NO:
            return self._abort_after_no(branch, vote)
        if not _COMMIT_BALLOTS.issuperset(self.ballots.values()):
            return []
        prepared = tuple(branch for branch, ballot in self.ballots.items() if ballot is Ballot.YES)
        return self._propose(ProposeDecide(Verdict.COMMIT, prepared, "", ""))

    def _update_ballot(self, branch: str, said: BallotEvent) -> None:
        before = self.ballots.get(branch)
        after = None if before is None else BALLOTS.get((before, said))
        if after is None:
            broken(
                f"branch {branch!r} said {said.value!r} when its ballot was {before.value if before else 'unknown'!r}"
            )
        self.ballots[branch] = after

    def _abort_after_no(self, branch: str, vote: Vote) -> list[Effect]:
        reason = vote.reason or f"participant {branch!r} voted no and gave no reason"
        return self._abort(reason, branch, vote.cause, vote.code)

    def _describe_late_vote(self, after_ms: int) -> tuple[str, str]:
        late = self._first_branch_with(Ballot.ASKED)
        check(late is not None, "every branch has voted and nothing was proposed")
        assert late is not None
        return vote_timeout_reason(late, after_ms), late

    def _first_branch_with(self, ballot: Ballot) -> str | None:
        return next((branch for branch, its in self.ballots.items() if its is ballot), None)

    def _abort(self, reason: str, branch: str, cause: AbortCause, code: str | None = None) -> list[Effect]:
        prepared = tuple(branch for branch, ballot in self.ballots.items() if ballot in _MAY_HAVE_PREPARED)
        return self._propose(
            ProposeDecide(Verdict.ABORT, prepared, reason[: limits.REASON_LENGTH_MAX], branch, cause, code)
        )

    def _propose(self, proposal: ProposeDecide) -> list[Effect]:
        self._proposed = proposal
        self.phase = Phase.DECIDING
        return [proposal]

    # -- phase two ------------------------------------------------------------------------------------------------

    def _conclude(self, result: DecideResult) -> list[Effect]:
        proposed = self._proposed
        assert proposed is not None  # the phase is DECIDING
        meaning = _classify_result(proposed, result, self._digest)
        rule = REPLIES.get((proposed.verdict, meaning))
        if rule is None:
            broken(f"the ledger has {meaning.value}, although we proposed {proposed.verdict.name}")
        reply, verdict = rule
        told = proposed.branches
        if meaning is ProposalOutcome.ANOTHERS and result.decision is not None:
            told = tuple(branch for branch in told if branch not in result.decision.branches)
        effects: list[Effect] = [Deliver(verdict, told)] if told else []
        if verdict in self._awaited and told and reply is Reply:
            self.phase = Phase.FINISHING
            self._result = result
            self._waiting_for = set(told)
            return effects
        self.phase = Phase.DONE
        return [ReplyInDoubt() if issubclass(reply, ReplyInDoubt) else reply(result), *effects]

    def _reply_to_caller(self) -> list[Effect]:
        result = self._result
        assert result is not None  # the phase is FINISHING
        self.phase = Phase.DONE
        return [Reply(result, tuple(branch for branch in self.ballots if branch in self._waiting_for))]


def _classify_result(proposed: ProposeDecide, result: DecideResult, digest: str | None) -> ProposalOutcome:
    if result.state is State.FORGOTTEN:
        return ProposalOutcome.FORGOTTEN
    decision = result.decision
    check(decision is not None, "a recorded outcome without its decision")
    assert decision is not None
    has_same_payloads = decision.digest in (None, digest)
    if decision.verdict is Verdict.ABORT:
        return ProposalOutcome.ABORTED if has_same_payloads else ProposalOutcome.ANOTHERS_ABORT
    is_same = has_same_payloads and set(decision.branches) == set(proposed.branches)
    return ProposalOutcome.OURS if proposed.verdict is Verdict.COMMIT and is_same else ProposalOutcome.ANOTHERS
