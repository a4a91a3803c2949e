"""The interface through which transactions and snapshots send requests to the nodes.

An implementation only decides where a request runs: in the calling thread (thread_requests.py), in the event loop
(loop_requests.py), or in SQLAlchemy's greenlet. The requests themselves are written once, in requests.py.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from typing import Any

from raftcoord import limits
from raftcoord.api.operations import Operation
from raftcoord.client.transport.requests import RequestExecutor
from raftcoord.types import Answer, Outcome, TxId, Verdict

type Request[T] = Callable[[RequestExecutor], Coroutine[Any, Any, T]]


def clamp_timeout(seconds: float) -> float:
    """Clamp ``seconds`` to the range of valid timeouts."""
    return min(max(seconds, limits.TIMEOUT_MS_MIN / 1000), limits.TIMEOUT_MS_MAX / 1000)


class ClusterRequests(ABC):
    """Sends requests to the cluster. See AsyncClient for the methods.

    ``seconds`` is the caller's remaining time, which may be negative. A request that is interrupted by Ctrl-C or a
    cancellation may or may not have taken effect.
    """

    @abstractmethod
    def send[T](self, request: Request[T]) -> Coroutine[Any, Any, T]:
        """Run ``request`` on the client's connections. Raises LocalProtocolError if the client cannot be used here."""

    def admit(self, txid: TxId, seconds: float) -> Coroutine[Any, Any, str]:
        return self.send(lambda executor: executor.admit(txid, seconds))

    def decide(
        self,
        txid: TxId,
        verdict: Verdict,
        branches: tuple[str, ...],
        reason: str,
        seconds: float,
        grace: float,
        **why: Any,
    ) -> Coroutine[Any, Any, Outcome]:
        """Propose an outcome. For an abort, ``why`` holds the ``cause``, ``branch`` and ``code``."""
        timeout = clamp_timeout(seconds)
        return self.send(lambda executor: executor.decide(txid, verdict, branches, reason, timeout, grace, **why))

    def resolve(self, txid: TxId, seconds: float) -> Coroutine[Any, Any, Answer]:
        return self.send(lambda executor: executor.resolve_own(txid, clamp_timeout(seconds)))

    def ask[R: tuple[Any, ...], A](
        self, operation: Operation[R, A], *args: Any, seconds: float
    ) -> Coroutine[Any, Any, A]:
        return self.send(lambda executor: executor.ask(operation, args, clamp_timeout(seconds)))

    def cluster_id(self, seconds: float) -> Coroutine[Any, Any, str]:
        return self.send(lambda executor: executor.cluster_id(clamp_timeout(seconds)))

    def pause_commits(self, reader: str, branches: tuple[str, ...]) -> Coroutine[Any, Any, None]:
        return self.send(lambda executor: executor.pause_commits(reader, branches))
