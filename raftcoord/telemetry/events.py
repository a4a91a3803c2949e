"""Events of a node or client, for observers: metrics, traces, the simulator and the drills.

    if events.transactions_wanted:
        events.tell(Asking(txid, branch))

An event whose name ends in -ing is sent just before the action, every other just after it.

Observers do not influence what they observe: return values are ignored, an exception is logged once, and a slow
observer misses events for a while. Only a BaseException passes through, because it ends the process. Without an
observer no event is created.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from inspect import iscoroutinefunction
from typing import Any, Final, NamedTuple

from raftcoord import limits
from raftcoord._internal.user_code import call_blocking, check_signature, name_of
from raftcoord.core.tables.table import Command
from raftcoord.errors import AbortCause, LocalProtocolError
from raftcoord.types import NodeName, State, TxId, Verdict, Vote

log: Final = logging.getLogger("raftcoord.events")

_ADVICE: Final = "write it with `def`, and start a task in it if necessary"

# -- transactions, at the node or program that coordinates them --------------------------------------------------------


class Received(NamedTuple):
    """A node has received a submit request. ``by``: the caller, for people."""

    txid: TxId
    by: str


class Submitting(NamedTuple):
    """A node begins to coordinate a transaction."""

    txid: TxId
    branches: tuple[str, ...]


class Asking(NamedTuple):
    """A branch is asked to prepare."""

    txid: TxId
    branch: str


class Voted(NamedTuple):
    """The branch has voted, or could not; then ``vote`` says why."""

    txid: TxId
    branch: str
    vote: Vote | str


class Deciding(NamedTuple):
    """A program proposes an outcome for its own transaction."""

    txid: TxId
    verdict: Verdict
    branches: tuple[str, ...]


class Decided(NamedTuple):
    """The ledger has an outcome, and its proposer has received it. ``first``: this proposal recorded it.

    ``cause``: why a transaction that this node ran was aborted.
    """

    txid: TxId
    state: State
    first: bool = True
    cause: AbortCause | None = None


class BlockDecided(NamedTuple):
    """This node has recorded the outcome of a program's transaction, ``seconds`` after the time in its txid."""

    txid: TxId
    state: State
    seconds: float


class AbortReported(NamedTuple):
    """This node has reported an abort to the program that submitted or decided the transaction.

    ``branch``: its cause, or "".
    """

    txid: TxId
    cause: AbortCause
    branch: str
    code: str | None


class Delivering(NamedTuple):
    """The node sends the outcome to a branch, possibly again."""

    txid: TxId
    branch: str
    verdict: Verdict


class Postponed(NamedTuple):
    """A branch could not carry out the outcome yet. It is delivered again. ``why``: the branch's error."""

    txid: TxId
    branch: str
    why: str


class Acknowledged(NamedTuple):
    """A branch has carried out the outcome."""

    txid: TxId
    branch: str


class Damaged(NamedTuple):
    """A branch cannot carry out the outcome."""

    txid: TxId
    branch: str
    what: str


class Refused(NamedTuple):
    """A node answered a request with an error. ``operation``: its name in api/operations.py."""

    operation: str
    error: Exception


# -- consensus, at each node ------------------------------------------------------------------------------------------


class Proposed(NamedTuple):
    """This node has accepted a command to propose."""

    command: Command


class LeaderChanged(NamedTuple):
    """This node follows another leader, or the same one in another term. None: there is no leader."""

    leader: NodeName | None
    term: int


class MessageReceived(NamedTuple):
    """A valid message of a peer has arrived and waits for the next turn. ``sender``: the peer's id."""

    sender: int
    message: dict[str, Any]


class Sending(NamedTuple):
    """The node sends these messages, each to the peer with that id. Everything that they acknowledge is on disk."""

    messages: list[tuple[int, dict[str, Any]]]


class LinkChanged(NamedTuple):
    """The connection over which this node sends to that peer was opened or lost."""

    peer: int
    up: bool


class Turning(NamedTuple):
    """The host starts a turn of the consensus state machine."""


class Turned(NamedTuple):
    """The turn is over. Entries from it may still be on their way to the disk."""


class Syncing(NamedTuple):
    """The node writes and syncs entries."""


class Synced(NamedTuple):
    """One sync has stored this many entries, up to ``last_index``."""

    entries: int
    last_index: int


class Applying(NamedTuple):
    """The node applies committed entries."""


class Applied(NamedTuple):
    """The node has applied all entries that it knows to be committed, up to ``index``."""

    index: int  # type: ignore[assignment]


class LedgerCopied(NamedTuple):
    """A copy of the ledger up to ``index`` has replaced the applied state."""

    index: int  # type: ignore[assignment]


Observer = Callable[[Any], None]
"""Called with every event, in the thread in which it happens. It ignores those that it does not know."""


class Observers:
    """The observers of one node or client. ``clock``: seconds, monotonic."""

    __slots__ = ("_clock", "_observed", "decisions_wanted", "transactions_wanted", "wanted")

    def __init__(self, clock: Callable[[], float]) -> None:
        self.wanted = False
        """Whether an observer needs consensus events, of which there are hundreds a second.

        Check this before creating one.
        """
        self.transactions_wanted = False
        """The same for the events of transactions."""
        self.decisions_wanted = False
        """The same for events of every decision, up to 10,000 a second: Proposed, and Decided by a program."""
        self._clock = clock
        self._observed: tuple[_Observed, ...] = ()

    def attach(
        self, observer: Observer, *, holds: bool = False, decisions: bool = True, consensus: bool = True
    ) -> None:
        """Send every event to ``observer`` from now on. ``holds``: it misses none, however slow it is.

        ``decisions``: it needs the events that ``decisions_wanted`` describes. ``consensus``: those of ``wanted``. It
        may receive them even if it does not need them.
        """
        check_signature(observer, ["event"])
        if iscoroutinefunction(observer):
            raise LocalProtocolError(f"{name_of(observer)} is asynchronous, and observers are not awaited; {_ADVICE}")
        self._observed = (*self._observed, _Observed(observer, holds, decisions, consensus))
        self._count()

    def detach(self, observer: Observer) -> None:
        """Stop sending events to ``observer``."""
        self._observed = tuple(each for each in self._observed if each.observer != observer)
        self._count()

    def _count(self) -> None:
        self.transactions_wanted = bool(self._observed)
        self.wanted = any(each.consensus for each in self._observed)
        self.decisions_wanted = any(each.decisions for each in self._observed)

    def tell(self, event: object) -> None:
        """Send ``event`` to the observers. Raises no Exception."""
        for each in self._observed:
            if each.holds:
                each.tell(event)
                continue
            before = self._clock()
            if before >= each.rests_until:
                each.tell(event)
                after = self._clock()
                if (after - before) * 1000 >= limits.OBSERVER_SLOW_MS:
                    each.rest(event, after, after - before)


class _Observed:
    """One observer, with its failures and pauses."""

    __slots__ = ("_failed", "_was_slow", "consensus", "decisions", "holds", "observer", "rests_until")

    def __init__(self, observer: Observer, holds: bool, decisions: bool, consensus: bool) -> None:
        self.observer = observer
        self.holds = holds
        self.decisions = decisions
        self.consensus = consensus
        self.rests_until = float("-inf")
        self._failed = False
        self._was_slow = False

    def tell(self, event: object) -> None:
        try:
            call_blocking(self.observer, event, advice=_ADVICE)
        except Exception:
            if not self._failed:
                self._failed = True
                log.exception(
                    "the observer %r failed on %s; this is not logged again", self.observer, type(event).__name__
                )

    def rest(self, event: object, now: float, took_s: float) -> None:
        """Leave out a slow observer for a while, so that it takes at most 1/OBSERVER_REST of the time."""
        self.rests_until = now + took_s * limits.OBSERVER_REST
        if not self._was_slow:
            self._was_slow = True
            log.warning(
                "the observer %r took %.3f s over %s; it misses events for a while; this is not logged again",
                self.observer,
                took_s,
                type(event).__name__,
            )
