"""What a transaction or a snapshot uses of its client. Nothing else in this package refers to a client."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from inspect import isawaitable
from typing import Any, NamedTuple, Protocol, TypeVar

from raftcoord.client.transport.cluster_requests import ClusterRequests, Request, bounded
from raftcoord.client.transport.settings import ClientSettings
from raftcoord.client.transport.side_channel import SideChannel
from raftcoord.telemetry.events import Observers
from raftcoord.types import Outcome, TxId, Verdict

_T = TypeVar("_T")


class ClientServices(NamedTuple):
    """``complete_later``: reports in the background that branches have committed."""

    settings: ClientSettings
    requests: ClusterRequests
    side_channel: SideChannel
    events: Observers
    complete_later: Callable[[TxId, tuple[str, ...]], None]


class BlockClient(Protocol):
    """Client or AsyncClient."""

    def _services(self) -> ClientServices: ...


def with_decide(requests: ClusterRequests, decide: Callable[..., Any], original: object) -> ClusterRequests:
    """``requests``, with decisions sent through the client's method ``decide`` if the program has replaced ``original``.

    Programs override that method, for example to test a crash at the decision, and expect it to see every block.
    """
    return requests if getattr(decide, "__func__", None) is original else _OverriddenDecide(requests, decide)


class _OverriddenDecide(ClusterRequests):
    def __init__(self, requests: ClusterRequests, decide: Callable[..., Any]) -> None:
        self._requests = requests
        self._decide = decide

    def send(self, request: Request[_T]) -> Coroutine[Any, Any, _T]:
        return self._requests.send(request)

    async def decide(
        self,
        txid: TxId,
        verdict: Verdict,
        branches: tuple[str, ...],
        reason: str,
        seconds: float,
        grace: float,
        **why: Any,
    ) -> Outcome:
        result = self._decide(txid, verdict, branches, reason, timeout=bounded(seconds), **why)
        outcome: Outcome = await result if isawaitable(result) else result
        return outcome
