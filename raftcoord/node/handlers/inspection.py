"""Relays an operator's requests about prepared branches to a participant's instance (api/messages/inspection.py)."""

from typing import Any

from raftcoord.api.messages import inspection
from raftcoord.errors import NotYet
from raftcoord.node.access.callers import Caller, OnAnswer, check_branch_access
from raftcoord.node.handlers.requests import NOT_ATTEMPTED, RequestHandlers
from raftcoord.node.participants.sessions import ParticipantSession
from raftcoord.node.transactions.delivery import Delivery


class InspectionRelay:
    """Passes requests to instances, and their responses back. No payload is stored or logged."""

    def __init__(self, handlers: RequestHandlers, delivery: Delivery) -> None:
        self._handlers = handlers
        self._delivery = delivery
        self._sessions = delivery.sessions
        self._timers = delivery.timers

    def list_prepared(self, request: inspection.ListPreparedRequest, caller: Caller, answer: OnAnswer) -> None:
        self._read(request.branch, request.instance, inspection.LIST_METHOD, [request.after], answer)

    def read_prepared(self, request: inspection.ReadPreparedRequest, caller: Caller, answer: OnAnswer) -> None:
        self._read(request.branch, request.instance, inspection.READ_METHOD, list(request.txids), answer)

    def release_held(self, request: inspection.ReleaseHeldRequest, caller: Caller, answer: OnAnswer) -> None:
        def release() -> None:
            session = self._sessions.pick(request.branch, for_outcome=True)
            if session is None:
                raise NotYet(
                    f"no instance of participant {request.branch} is connected, so nothing was changed. Start it, or "
                    "check its name with `raftcoord participant ls`"
                )
            self._relay(session, inspection.RELEASE_METHOD, [request.txid, request.calls_again], answer)

        self._handlers.after_read_barrier(NOT_ATTEMPTED, release, answer)  # the audit entry needs a majority

    def retry_outcomes(self, request: inspection.RetryOutcomesRequest, caller: Caller, answer: OnAnswer) -> None:
        name, txids = request
        check_branch_access(caller, name)
        delivery = self._delivery
        pending = sum(delivery.is_delivering(txid, name) for txid in txids) if txids else delivery.count_pending(name)
        delivery.retry_now(name, txids)
        answer({"pending": pending, "instances": len(self._sessions.live_sessions(name))})

    def _read(self, name: str, instance: int, method: str, params: list[Any], answer: OnAnswer) -> None:
        sessions = [each for each in self._sessions.all_sessions(name) if not each.endpoint.closed]
        sessions.sort(key=lambda each: not each.keeps_branches)
        header = {"instances": len(sessions)}
        if instance < len(sessions):
            self._relay(sessions[instance], method, params, lambda result: answer(result | header))
        else:
            answer(header)

    def _relay(self, session: ParticipantSession, method: str, params: list[Any], answer: OnAnswer) -> None:
        is_answered = False

        def respond(result: dict[str, Any]) -> None:
            nonlocal is_answered
            if not is_answered:
                is_answered = True
                self._timers.cancel(timer)
                answer(result)

        session.endpoint.inspect(method, params, respond)
        silence = {"problem": "it has not responded in time, perhaps because one of its functions is slow or hangs"}
        timer = self._timers.call_after(inspection.ANSWER_MS, lambda: respond(silence))
