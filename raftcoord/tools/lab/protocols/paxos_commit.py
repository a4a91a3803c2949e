"""Paxos Commit with 2F + 1 = 3 acceptors, any one of which may fail.

Source: J. Gray and L. Lamport, "Consensus on Transaction Commit" (ACM TODS 31(1), 2006).

A separate instance of Paxos decides the vote of each participant. The transaction is committed when "yes" is chosen in
every instance, and aborted when "no" is chosen in one. The messages 1a, 1b, 2a and 2b are those of Paxos:

    ballot 0         The participant proposes its vote itself, without a first phase, to F + 1 acceptors: its "yes" or
                     "no" is a message 2a. An acceptor answers for all instances at once, after one forced write.
    later ballots    When a site receives a question about the outcome and does not know it, it leads a ballot for all
                     instances. It asks the acceptors for the votes that they have accepted, and proposes those. Where
                     they have accepted none, it proposes "no".

The coordinator leads ballot 0 and is an acceptor. Two helpers are the other acceptors, and lead a ballot when a
site asks them.

Guaranteed: all sites that decide reach the same decision, whatever fails, also in a network that is split or slow. Each
participant that voted yes gets the outcome when it reaches an acceptor that reaches a majority of them.

Not guaranteed: progress without a majority of the acceptors, or while several of them keep overtaking each other with
new ballots.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from raftcoord.tools.lab.machine import (
    ABORTED,
    COMMITTED,
    INITIAL,
    PATIENCE_S,
    RETRY_S,
    VOTES_S,
    Become,
    Begin,
    ComeBack,
    Hear,
    Says,
    SiteEffect,
    SiteEvent,
    Sites,
    TableMachine,
    Tell,
    TimeIsUp,
    Transition,
    Transitions,
    Whom,
    WriteLog,
)

PREPARED: Final = "prepared"
VOTING: Final = "ballot 0"
ASKING: Final = "phase 1"
PROPOSING: Final = "phase 2"

_ASK_ACCEPTORS: Final = Transition(ASKING, Says("1a", Whom.ACCEPTORS), waits_s=RETRY_S)
_COMMIT: Final = Transition(COMMITTED, Says("commit", Whom.PARTICIPANTS))
_ABORT: Final = Transition(ABORTED, Says("abort", Whom.PARTICIPANTS))

PARTICIPANT: Final[Transitions] = {
    (INITIAL, "can prepare"): Transition(PREPARED, Says("yes", Whom.QUORUM), "forced", PATIENCE_S),
    (INITIAL, "cannot prepare"): Transition(ABORTED, Says("no", Whom.QUORUM), "forced"),
    (INITIAL, "abort"): Transition(ABORTED, log="lazy"),
    #
    (PREPARED, "commit"): Transition(COMMITTED, log="lazy"),
    (PREPARED, "abort"): Transition(ABORTED, log="lazy"),
    (PREPARED, "timeout"): Transition(PREPARED, Says("ask", Whom.NEXT), waits_s=RETRY_S),
    (PREPARED, "restart"): Transition(PREPARED, Says("ask", Whom.NEXT), waits_s=RETRY_S),
}

LEADER: Final[Transitions] = {
    (INITIAL, "start"): Transition(VOTING, Says("prepare", Whom.PARTICIPANTS), waits_s=VOTES_S),
    (INITIAL, "ask"): _ASK_ACCEPTORS,
    #
    (VOTING, "yes is chosen for all"): _COMMIT,
    (VOTING, "no is chosen for one"): _ABORT,
    (VOTING, "timeout"): _ASK_ACCEPTORS,
    #
    (ASKING, "a majority has promised"): Transition(PROPOSING, Says("2a", Whom.ACCEPTORS), waits_s=RETRY_S),
    (ASKING, "timeout"): Transition(INITIAL),  # until another site asks it
    #
    (PROPOSING, "yes is chosen for all"): _COMMIT,
    (PROPOSING, "no is chosen for one"): _ABORT,
    (PROPOSING, "timeout"): Transition(INITIAL),
    #
    (COMMITTED, "ask"): Transition(COMMITTED, Says("commit", Whom.SENDER)),
    (ABORTED, "ask"): Transition(ABORTED, Says("abort", Whom.SENDER)),
}


class AcceptedVote(NamedTuple):
    """A participant's vote that an acceptor has accepted. Each participant has its own Paxos instance."""

    ballot: int
    vote: str


class AcceptorRecord(NamedTuple):
    """An acceptor's durable state. The acceptor rejects ballots below ``promised``."""

    promised: int
    accepted: Mapping[str, AcceptedVote]


class PaxosSite:
    """A Paxos acceptor that can also lead a ballot.

    The leader role follows a transition table. ``_promise`` and ``_accept`` implement the acceptor role.
    """

    def __init__(self, sites: Sites, me: str) -> None:
        self._sites = sites
        self._acceptors = (sites.coordinator, *sites.helpers)
        self._me = me
        self._leader = TableMachine(LEADER, sites, me)
        self._disk = AcceptorRecord(0, {})
        self._ballot = 0
        """The ballot that this site leads, or the last one that it led."""
        self._promises: dict[str, Mapping[str, AcceptedVote]] = {}
        self._votes: dict[str, Mapping[str, str]] = {}
        """The votes that each acceptor has accepted in this ballot."""

    @property
    def state(self) -> str:
        """The current state of this site's leader role."""
        return self._leader.state

    def handle(self, event: SiteEvent) -> list[SiteEffect]:
        match event:
            case Begin():
                return self._step_leader("start")
            case TimeIsUp():
                return self._step_leader("timeout")
            case ComeBack(record):
                self._disk = record
            case Hear("ask", sender):
                return self._step_leader("ask", sender)
            case Hear("yes" | "no" as vote, participant):
                return self._handle_vote(participant, vote)
            case Hear("1a", leader, ballot):
                return self._promise(leader, ballot)
            case Hear("2a", leader, (ballot, votes)):
                return self._accept(leader, ballot, votes)
            case Hear("1b", acceptor, (ballot, accepted)) if ballot == self._ballot:
                self._promises[acceptor] = accepted
                return self._step_leader("a majority has promised") if self._is_majority(self._promises) else []
            case Hear("2b", acceptor, (ballot, votes)) if ballot == self._ballot:
                self._votes[acceptor] = votes
                return self._count_votes()
        return []

    # -- the acceptor -------------------------------------------------------------------------------------------------

    def _handle_vote(self, participant: str, vote: str) -> list[SiteEffect]:
        """Accept a participant's vote, unless this acceptor has promised a later ballot.

        The vote is Paxos message 2a of ballot 0. The acceptor sends its 2b reply to the coordinator as soon as one
        participant has voted no or all participants have voted yes.
        """
        if self._disk.promised > 0:
            return []
        accepted = {**self._disk.accepted, participant: AcceptedVote(0, vote)}
        self._disk = AcceptorRecord(0, accepted)
        votes = {name: each.vote for name, each in accepted.items()}
        if vote != "no" and list(votes.values()).count("yes") < len(self._sites.participants):
            return []
        return [WriteLog(self._disk, forced=True), Tell("2b", self._sites.coordinator, (0, votes))]

    def _promise(self, leader: str, ballot: int) -> list[SiteEffect]:
        if ballot <= self._disk.promised:
            return []
        self._disk = AcceptorRecord(ballot, self._disk.accepted)
        return [WriteLog(self._disk, forced=True), Tell("1b", leader, (ballot, self._disk.accepted))]

    def _accept(self, leader: str, ballot: int, votes: Mapping[str, str]) -> list[SiteEffect]:
        if ballot < self._disk.promised:
            return []
        self._disk = AcceptorRecord(ballot, {name: AcceptedVote(ballot, vote) for name, vote in votes.items()})
        return [WriteLog(self._disk, forced=True), Tell("2b", leader, (ballot, votes))]

    # -- the leader ---------------------------------------------------------------------------------------------------

    def _step_leader(self, event: str, sender: str = "") -> list[SiteEffect]:
        return list(self._attach_ballots(self._leader.happens(event, sender=sender)))

    def _attach_ballots(self, effects: Iterable[SiteEffect]) -> Iterator[SiteEffect]:
        for effect in effects:
            match effect:
                case Become(state) if state == ASKING:
                    self._open_ballot()
                case Tell("1a", acceptor):
                    effect = Tell("1a", acceptor, self._ballot)
                case Tell("2a", acceptor):
                    effect = Tell("2a", acceptor, (self._ballot, self._choose_votes_to_propose()))
            yield effect

    def _open_ballot(self) -> None:
        """Start a ballot whose number is higher than any that this site has used or promised.

        No two acceptors use the same ballot number.
        """
        count = len(self._acceptors)
        rounds = max(self._ballot, self._disk.promised) // count + 1
        self._ballot = rounds * count + self._acceptors.index(self._me)
        self._promises, self._votes = {}, {}

    def _choose_votes_to_propose(self) -> dict[str, str]:
        """Return the vote to propose for each participant, based on the acceptors' promises.

        The vote that was accepted in the highest ballot is chosen. If no promise contains a vote from a participant,
        "no" is chosen for that participant.
        """
        nothing = AcceptedVote(-1, "no")
        return {
            name: max(accepted.get(name, nothing) for accepted in self._promises.values()).vote
            for name in self._sites.participants
        }

    def _count_votes(self) -> list[SiteEffect]:
        chosen = {"yes": 0, "no": 0}
        for name in self._sites.participants:
            said = [votes.get(name) for votes in self._votes.values()]
            for vote in chosen:
                chosen[vote] += self._is_majority([each for each in said if each == vote])
        if chosen["no"]:
            return self._step_leader("no is chosen for one")
        return self._step_leader("yes is chosen for all") if chosen["yes"] == len(self._sites.participants) else []

    def _is_majority(self, some: Iterable[object]) -> bool:
        return len(list(some)) > len(self._acceptors) // 2
