"""Injected bugs in the retries of a submit, and in ``wait="completed"``."""

from typing import Any

from raftcoord.api.messages.keys import BoundKey
from raftcoord.client.transport.attempts import RetryOptions, SubmitAttempts
from raftcoord.client.transport.requests import RequestExecutor
from raftcoord.core.tables.uncached import UncachedTable
from raftcoord.node.http.keyed import KeyedSubmit
from raftcoord.node.transactions.repeats import CompletionWait
from raftcoord.types import Outcome, TxId
from tests.consensus.injected_bugs import replacing


async def _skip(*_: Any) -> None:
    pass


async def _run_with_new_txids(self: SubmitAttempts, options: RetryOptions, wait: str) -> Outcome:
    return await self.run_without_key(options.attempts)


async def _report_nothing_outstanding(*_: Any) -> tuple[str, ...]:
    return ()


async def _bind_own_time(self: RequestExecutor, digest: bytes, created_ms: int | None, timeout: float) -> BoundKey:
    """Ignore the time that another caller has bound first."""
    bound = await _bind_key(self, digest, created_ms, timeout)
    return bound._replace(created_ms=created_ms or bound.created_ms)


def _read_only_unstored(self: UncachedTable, key: bytes) -> Any:
    return self.pending.puts.get(key)


_bind_key = RequestExecutor.bind_key

other_time_is_accepted = replacing((RequestExecutor, "bind_key", _bind_own_time))
stored_key_is_missed = replacing((UncachedTable, "_get", _read_only_unstored))
retry_precedes_release = replacing((SubmitAttempts, "_release", _skip))
lost_node_ends_wait = replacing((RequestExecutor, "_wait_if_requested", _report_nothing_outstanding))
repeat_does_not_wait = replacing((CompletionWait, "is_complete", property(lambda _: True)))
key_is_ignored = replacing((SubmitAttempts, "run_with_key", _run_with_new_txids))

_send = KeyedSubmit._send


async def _send_without_wait(self: KeyedSubmit, txid: TxId) -> Outcome:
    self._request = self._request._replace(wait="decided")
    return await _send(self, txid)


async def _send_with_new_txid(self: KeyedSubmit, txid: TxId) -> Outcome:
    return await _send(self, TxId.new(txid.ms, self._rng.randbytes(10)))


http_retry_precedes_release = replacing((KeyedSubmit, "release_for_retry", _skip))
http_ignores_wait = replacing((KeyedSubmit, "_send", _send_without_wait))
http_ignores_key = replacing((KeyedSubmit, "_send", _send_with_new_txid))
