"""Honours ``wait`` for a submit whose decision came from an earlier or concurrent request.

The ledger shows when the branches that a decision names have applied it. An abort that another node or program has
proposed names no branches, although any participant of the submit may be prepared. This node therefore delivers such an
abort itself, in reverse order, as a saga does.

A caller that loses all nodes during this wait does not get the outcome. For ``wait="completed"``, which can take long,
the Python client therefore gets TxidUsed instead, as if the transaction were still running. It then fetches the
outcome, and waits by itself.
"""

from collections.abc import Callable, Iterable
from typing import Final

from raftcoord.core.tables.decision import Decision
from raftcoord.node.access.callers import Caller
from raftcoord.node.transactions.delivery import Delivery
from raftcoord.types import Verdict

_POLL_MS: Final = 50


class CompletionWait:
    """Calls ``respond`` once, when ``participants`` have applied ``decision``, or at ``deadline``.

    ``respond`` gets the participants that have not applied it.
    """

    def __init__(
        self,
        delivery: Delivery,
        decision: Decision,
        participants: Iterable[str],
        caller: Caller,
        deadline: float,
        respond: Callable[[tuple[str, ...]], None],
    ) -> None:
        self._delivery = delivery
        self._txid = decision.txid
        self._caller = caller
        self._deadline = deadline
        self._respond = respond
        is_presumed = decision.verdict is Verdict.ABORT and decision.digest is None
        self._unnamed = [name for name in participants if is_presumed and name not in decision.branches]
        self._is_delivering = False

    @property
    def is_complete(self) -> bool:
        """Whether all participants have applied the decision."""
        return not self._unnamed and self._delivery.replica.ledger.open_decision(self._txid) is None

    def poll(self) -> None:
        """Respond if the wait is over, and otherwise check again later."""
        timers = self._delivery.timers
        if not self.is_complete and timers.time() < self._deadline and not self._caller.gone:
            self._deliver_next()
            self._delivery.completion.flush()
            timers.call_after(_POLL_MS, self.poll)
        else:
            still_open = self._delivery.replica.ledger.open_decision(self._txid)
            self._respond((*(still_open.outstanding if still_open else ()), *self._unnamed))

    def _deliver_next(self) -> None:
        if self._unnamed and not self._is_delivering and self._delivery.sessions.is_connected(self._unnamed[-1]):
            self._is_delivering = True
            self._delivery.deliver(self._txid, Verdict.ABORT, self._unnamed[-1], self._on_acknowledged)

    def _on_acknowledged(self) -> None:
        self._unnamed.pop()
        self._is_delivering = False
        self._deliver_next()
