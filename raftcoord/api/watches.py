"""The response types of the ``watch`` operation, which returns outcomes in log order.

All nodes have the same entries at the same log indices. A client can therefore resume at any node from the last index
that it received, and the nodes keep no per-client state. If entries were already removed from the log, the response
shows the gap.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from raftcoord.api.answers import Codec, UnreadableAnswer, is_time_ms
from raftcoord.errors import LocalProtocolError, Overloaded, Unavailable
from raftcoord.types import State, TxId


class WatchedOutcome(NamedTuple):
    """A transaction outcome reported by ``Client.watch``.

    ``term`` and ``index`` identify the log entry that recorded the outcome.

    Attributes:
        state: COMMITTED or ABORTED, or FORGOTTEN if the outcome is no longer retained.
        branch: The branch that caused an abort, or an empty string.
        branches: The databases and services that must apply the outcome.
        at_ms: The time of the decision in Unix milliseconds, according to the client that proposed it.
    """

    txid: TxId
    state: State
    branches: tuple[str, ...]
    reason: str
    branch: str
    at_ms: int
    term: int
    index: int  # type: ignore[assignment]

    def to_json(self) -> dict[str, Any]:
        """Return the outcome as a JSON-serializable dict."""
        return {**self._asdict(), "txid": str(self.txid), "state": self.state.name}


class OutcomesMissed(NamedTuple):
    """A gap in the outcomes reported by ``Client.watch``, because the watcher fell too far behind.

    The gap starts after log index ``after`` and ends at ``upto``. The missed outcomes are still in the ledger, where
    ``Client.resolve`` and ``Admin.transactions`` can find them.
    """

    after: int
    upto: int

    def to_json(self) -> dict[str, Any]:
        """Return the gap as a JSON-serializable dict."""
        return {"missed": self._asdict()}


class WatchPage(NamedTuple):
    """All outcomes recorded after log index ``after`` and up to ``upto``, in order."""

    after: int
    upto: int
    outcomes: list[WatchedOutcome]


class WatchPosition:
    """A watcher's cursor. ``after`` is the last log index consumed, or None to start at the end of the log."""

    def __init__(self, after: int | None) -> None:
        self.after = after

    @contextmanager
    def annotate_errors(self) -> Iterator[None]:
        """Add the cursor position to Unavailable and Overloaded errors, so that the caller can resume from it."""
        try:
            yield
        except (Unavailable, Overloaded) as error:
            if self.after is not None:
                error.add_note(f"to avoid missing outcomes, resume after log index {self.after}")
            raise

    def advance(self, page: WatchPage) -> list[WatchedOutcome | OutcomesMissed]:
        """Advance the cursor and return the page's outcomes, preceded by an OutcomesMissed if there is a gap."""
        before, self.after = self.after, page.upto
        missed = [OutcomesMissed(before, page.after)] if before is not None and before < page.after else []
        return [*missed, *page.outcomes]


def _read_outcome(value: Any) -> WatchedOutcome:
    match value:
        case [bytes(raw), int(state), list(branches), str(reason), str(branch), at_ms, int(term), int(index), *_] if (
            is_time_ms(at_ms) and all(type(name) is str for name in branches)
        ):
            try:
                return WatchedOutcome(TxId(raw), State(state), tuple(branches), reason, branch, at_ms, term, index)
            except ValueError, LocalProtocolError:
                pass
    raise UnreadableAnswer(value)


def _read_page(result: Any) -> WatchPage:
    match result:
        case [int(after), int(upto), list(outcomes), *_] if after <= upto:
            return WatchPage(after, upto, list(map(_read_outcome, outcomes)))
    raise UnreadableAnswer(result)


WATCH_PAGE: Final[Codec[WatchPage]] = Codec(_read_page, lambda page: page)
