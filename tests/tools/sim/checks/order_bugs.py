"""Injected bugs that abort an order needlessly, give it a second provider key, or leave its reservations."""

from typing import Any

from raftcoord.client.transport.attempts import SubmitAttempts
from raftcoord.client.transport.deadlines import ATTEMPTS
from raftcoord.client.transport.failover import RequestInDoubt
from raftcoord.node.participants.failover import PrepareRequest
from raftcoord.participants.worker.in_doubt import InDoubtBranches, _InDoubtBranch
from tests.consensus.injected_bugs import replacing


def _give_up(self: Any, failed: Any, vote: Any, *, is_lost: bool) -> None:
    self._voted(vote)


def _give_up_if_lost(self: Any, failed: Any, vote: Any, *, is_lost: bool) -> None:
    repeat = _give_up if is_lost else _repeat_later
    repeat(self, failed, vote, is_lost=is_lost)


async def _run_with_more_attempts(self: SubmitAttempts, options: Any, wait: str) -> Any:
    return await _run_with_key(self, options._replace(attempts=ATTEMPTS), wait)


_repeat_later = PrepareRequest._repeat_later
_run_with_key = SubmitAttempts.run_with_key

prepare_is_not_repeated = replacing((PrepareRequest, "_repeat_later", _give_up))
restart_is_not_awaited = replacing((PrepareRequest, "_repeat_later", _give_up_if_lost))
client_resolves = replacing((RequestInDoubt, "is_node_lost", property(lambda _: False)))
orphan_does_not_search = replacing((_InDoubtBranch, "is_searching_for_coordinator", property(lambda _: False)))
orphan_never_asks = replacing((InDoubtBranches, "next_query_at", lambda self: None))
saga_has_several_attempts = replacing((SubmitAttempts, "run_with_key", _run_with_more_attempts))
