"""A site's state machine for one transaction, defined by a table: (state, event) -> transition.

A site is always in some state. An event happens: a message, a timeout or a restart. If the table of the protocol has a
row for that state and event, the site does what the row says. Otherwise nothing changes, because the message was late
or a duplicate. A row lists, in this order, the log record that the site writes, the state that it enters, the messages
that it sends, and how long it waits for an answer. A forced write is on disk before anything after it happens.

A table can name these events:

    start                          the application asks the coordinator to commit
    can prepare, cannot prepare    a request for the vote of the site, which can or cannot promise to commit
    yes, commit, ask, ...          any other message, by its name
    all yes                        that message has arrived from every site that it was expected from
    timeout, timeout 3             no answer came in time; the third time in this state
    my turn                        the same, and it is this participant's turn to act for the others
    restart                        the site is up again, and its log shows that it was in this state

The same events in the same order always give the same effects. This module uses no I/O, clock or random numbers.
"""

import enum
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

__all__ = ["ABORTED", "COMMITTED", "INITIAL", "Says", "Transition", "Whom"]

INITIAL: Final = "initial"
"""The first state of every site. A participant in this state has promised nothing, and can still refuse."""
COMMITTED: Final = "committed"
ABORTED: Final = "aborted"
FORGOTTEN: Final = "forgotten"
"""A coordinator's final state, reached when no site can still need the outcome."""

VOTES_S: Final = 0.5
"""How long a coordinator waits for votes (s)."""
PATIENCE_S: Final = 1.0
"""How long a participant that has voted waits for the outcome before it acts (s)."""
RETRY_S: Final = 0.5
"""How long every site waits before it repeats a message (s)."""


class Sites(NamedTuple):
    """The sites that take part in a transaction. Only replicated protocols use ``helpers``."""

    coordinator: str
    participants: tuple[str, ...]
    helpers: tuple[str, ...] = ()


# -- events -------------------------------------------------------------------------------------------------------


class Begin(NamedTuple):
    """Event: the application requests a commit from this coordinator."""


class Hear(NamedTuple):
    """Event: a message has arrived. ``body`` is its optional payload."""

    name: str
    sender: str
    body: Any = None


class TimeIsUp(NamedTuple):
    """Event: the timer set by the last ``WaitFor`` has expired."""


class ComeBack(NamedTuple):
    """Event: the site has restarted. ``record`` is the transaction's last log record."""

    record: Any


SiteEvent = Begin | Hear | TimeIsUp | ComeBack

# -- effects ------------------------------------------------------------------------------------------------------


class WriteLog(NamedTuple):
    """Effect: append a log record.

    A ``forced`` record is on disk before the next effect runs. Other records are flushed later, and a power cut can
    lose them.
    """

    record: Any
    forced: bool


class Become(NamedTuple):
    """Effect: enter ``state`` and record the change in the run's trace."""

    state: str


class Tell(NamedTuple):
    """Effect: send a message."""

    name: str
    to: str
    body: Any = None


class WaitFor(NamedTuple):
    """Effect: schedule ``TimeIsUp`` after ``seconds``, replacing any running timer. 0 cancels the timer."""

    seconds: float


SiteEffect = WriteLog | Become | Tell | WaitFor


class SiteMachine(Protocol):
    """The interface of a site's state machine."""

    def handle(self, event: SiteEvent) -> list[SiteEffect]:
        """Return the effects of ``event``, in order."""


# -- tables -------------------------------------------------------------------------------------------------------


class Whom(enum.Enum):
    """The receivers of a message."""

    PARTICIPANTS = "every participant"
    OTHERS = "all other sites"
    PEERS = "every other participant"
    COORDINATOR = "the coordinator"
    SENDER = "the sender"
    SILENT = "those who have not answered"
    WILLING = "every participant that has not voted no"
    ACCEPTORS = "every acceptor"
    QUORUM = "F + 1 acceptors"
    NEXT = "one acceptor, another one each time"


class Says(NamedTuple):
    """A message to a group of sites. ``awaits`` names the reply expected from each recipient."""

    name: str
    to: Whom
    awaits: str = ""


class Transition(NamedTuple):
    """One row of a transition table.

    ``log`` selects how the new state is written to the log: "lazy", "forced", or "" for no write. ``waits_s`` is the
    number of seconds until the next timeout.
    """

    to: str
    says: Says | None = None
    log: str = ""
    waits_s: float = 0.0


Transitions = Mapping[tuple[str, str], Transition]


class TableMachine:
    """A state machine driven by a transition table. The site votes yes if ``can_commit`` is true."""

    def __init__(self, table: Transitions, sites: Sites, me: str, *, can_commit: bool = True) -> None:
        self.state = INITIAL
        self._table = table
        self._sites = sites
        self._me = me
        self._can_commit = can_commit
        self._senders: dict[str, set[str]] = {}
        """The senders seen so far, keyed by message name."""
        self._awaited: tuple[str, Collection[str]] = ("", ())
        self._timeouts = 0
        """The number of timeouts in this state."""

    def handle(self, event: SiteEvent) -> list[SiteEffect]:
        match event:
            case Begin():
                return self.happens("start")
            case Hear("prepare", sender):
                self._senders.setdefault("yes", set()).add(sender)  # a prepare request implies its sender's yes vote
                return self.happens("can prepare" if self._can_commit else "cannot prepare", sender=sender)
            case Hear(name, sender):
                self._senders.setdefault(name, set()).add(sender)
                return self.happens(name, sender=sender)
            case TimeIsUp():
                self._timeouts += 1
                return self.happens(*self._timeout_event_names())
            case ComeBack(record):
                self.state = record
                return [Become(record), *self.happens("restart")]

    def _timeout_event_names(self) -> Sequence[str]:
        participants = self._sites.participants
        mine = self._me in participants and (self._timeouts - 1) % len(participants) == participants.index(self._me)
        return (*(["my turn"] if mine else []), f"timeout {self._timeouts}", "timeout")

    def happens(self, *names: str, sender: str = "") -> list[SiteEffect]:
        """Apply one transition and return its effects.

        ``names`` lists candidate events. The first event with a transition from the current state is used. If every
        awaited reply has now arrived, the "all <reply>" transition is applied too.
        """
        row = next((self._table[self.state, name] for name in names if (self.state, name) in self._table), None)
        effects = [] if row is None else self._apply_transition(row, sender)
        awaited, whom = self._awaited
        if awaited and self._senders.get(awaited, set()).issuperset(whom):
            row = self._table.get((self.state, f"all {awaited}"))
            if row is not None:
                self._awaited = ("", ())
                effects += self._apply_transition(row, sender)
        return effects

    def _apply_transition(self, row: Transition, sender: str) -> list[SiteEffect]:
        effects: list[SiteEffect] = []
        is_new = row.to != self.state
        if row.log:
            effects.append(WriteLog(row.to, row.log == "forced"))
        if is_new:
            self.state = row.to
            self._timeouts = 0
            effects.append(Become(row.to))
        if row.says is not None:
            name, group, awaits = row.says
            to = self._resolve_recipients(group, sender)
            effects += [Tell(name, site) for site in to]
            if awaits:
                self._awaited = (awaits, to)
        if is_new or row.waits_s:
            effects.append(WaitFor(row.waits_s))
        return effects

    def _resolve_recipients(self, group: Whom, sender: str) -> Sequence[str]:
        coordinator, participants, helpers = self._sites
        acceptors = (coordinator, *helpers)
        match group:
            case Whom.PARTICIPANTS:
                return participants
            case Whom.OTHERS:
                return [site for site in (coordinator, *participants) if site != self._me]
            case Whom.PEERS:
                return [site for site in participants if site != self._me]
            case Whom.COORDINATOR:
                return [coordinator]
            case Whom.SENDER:
                return [sender]
            case Whom.SILENT:
                name, whom = self._awaited
                return [site for site in whom if site not in self._senders.get(name, set())]
            case Whom.WILLING:
                return [site for site in participants if site not in self._senders.get("no", set())]
            case Whom.ACCEPTORS:
                return acceptors
            case Whom.QUORUM:
                return acceptors[: len(acceptors) // 2 + 1]
            case Whom.NEXT:
                return [acceptors[self._timeouts % len(acceptors)]]
