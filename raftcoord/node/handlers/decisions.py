"""The handler of ``decide``: a program proposes an outcome, and receives the one that the ledger recorded.

Nearly all requests concern a new transaction, and many arrive together. ``decide_batch``
checks them a column at a time, proposes them with one call, and answers them with one write. ``decide`` takes one
request at a time. It serves all the others: a request that arrives alone, a repeated or an old txid, a reason, a
malformed request, or a time in which commits are paused. ``Client`` gives every ABORT a reason, so its ABORTs, and the
requests that arrive with one, go through ``decide``.
"""

import asyncio
from collections.abc import Callable, Sequence
from itertools import repeat
from operator import itemgetter
from typing import Any, Final

from raftcoord import limits
from raftcoord._internal.abort_reasons import LOST_REASON
from raftcoord._internal.env import Env
from raftcoord.api import fields, operations
from raftcoord.api.reports.times import DurationHistogram
from raftcoord.core import outcome_queries
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.decision import Decision
from raftcoord.core.tables.decisions import Decide, DecideResult, Decisions, Result, make_decide
from raftcoord.core.tables.version import CAUSES
from raftcoord.errors import (
    AbortCause,
    DecisionLost,
    InDoubt,
    LocalProtocolError,
    Overloaded,
    RaftcoordError,
    Unavailable,
    prefix_with_code,
)
from raftcoord.node.access import callers
from raftcoord.node.access.callers import Caller, OnAnswer
from raftcoord.node.handlers.requests import NOT_ATTEMPTED, RequestHandlers
from raftcoord.node.ledger.replication import ReplicatedLedger
from raftcoord.node.participants.sessions import Sessions
from raftcoord.node.transactions.commit_pauses import CommitPauses
from raftcoord.node.transactions.delivery import Delivery
from raftcoord.node.transactions.running import make_abort_event
from raftcoord.rpc import frames
from raftcoord.telemetry.events import BlockDecided, Decided
from raftcoord.types import VERDICTS, State, TxId, TxnStatus, Verdict, decode_txids, txid_lower_bound

_TIMEOUT_SPREAD_MAX: Final = 0.05
"""Requests are batched only if their timeouts differ by at most this fraction. The batch uses the shortest."""

_params: Final = itemgetter(3)


class DecideHandler:
    """Handles ``decide`` requests, singly or in batches."""

    def __init__(
        self,
        replica: ReplicatedLedger,
        sessions: Sessions,
        delivery: Delivery,
        pauses: CommitPauses,
        handlers: RequestHandlers,
        durations: DurationHistogram,
        env: Env,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._replica = replica
        self._events = replica.events
        self._sessions = sessions
        self._delivery = delivery
        self._pauses = pauses
        self._handlers = handlers
        self._durations = durations
        self._env = env

    # -- many requests --------------------------------------------------------------------------------------------

    def decide_batch(
        self,
        requests: Sequence[frames.Message],
        reply: Callable[[Sequence[int], Any], None],
        answer: Callable[[int, Any], None],
    ) -> bool:
        """Propose ``requests`` as one batch. Returns False, without any effect, if they must be handled one by one.

        ``reply(ids, result)`` sends the same result to several requests, and ``answer(id, result)`` responds to one.
        """
        now_ms = self._env.wall_ms()
        parsed = None if self._pauses.is_paused else _parse_batch(requests, now_ms)
        if parsed is None:
            return False
        commands, timeout_ms = parsed
        if not self._replica.ledger[Decisions].are_new([command.txid for command in commands]):
            return False

        def on_result(results: Sequence[DecideResult] | RaftcoordError) -> None:
            if isinstance(results, RaftcoordError):
                for request, command in zip(requests, commands, strict=True):
                    answer(request[1], _make_proposal_error(command.txid, results))
                return
            ids_by_state: dict[State, list[int]] = {State.ABORTED: [], State.COMMITTED: []}
            for request, command, result in zip(requests, commands, results, strict=True):
                if result.first:
                    ids_by_state[result.state].append(request[1])
                    self._on_recorded(result.decision)
                else:
                    answer(request[1], self._build_response(command.txid, command.verdict, command.branches, result))
                    self._deliver(result.decision)
            for state, ids in ids_by_state.items():
                if ids:
                    reply(
                        ids,
                        (
                            state,
                            "",
                            "",
                            self._replica.applied_term,
                            self._replica.applied_index,
                        ),  # same layout as answers.SETTLED
                    )
            if self._events.decisions_wanted:
                for command, result in zip(commands, results, strict=True):
                    self._events.emit(Decided(command.txid, result.state, result.first))

        try:
            self._replica.propose_batch(commands, self._loop.time() + timeout_ms / 1000, on_result)
        except Overloaded, Unavailable:
            return False
        return True

    # -- one request ----------------------------------------------------------------------------------------------

    def decide(self, request: operations.DecideRequest, caller: Caller, answer: OnAnswer) -> None:
        """Propose the outcome of one transaction, and respond with the outcome that the ledger recorded.

        The response can be FORGOTTEN only before the outcome is proposed. After that point, the ledger may have
        recorded the proposal.

        A COMMIT request that includes a reason is refused. A reason identifies a COMMIT that an operator recorded after
        a recovery, and such a COMMIT applies to every prepared branch.
        """
        if request.verdict is Verdict.COMMIT and (request.reason or request.cause or request.branch or request.code):
            raise LocalProtocolError("a commit cannot have a reason; nothing was decided; leave it out")
        if request.reason:
            request = request._replace(reason=callers.format_abort_reason(caller, request.reason))
        txid = request.txid
        replica = self._replica
        ledger = replica.ledger
        if not ledger.is_old(txid) or ledger.decision(txid) is not None:
            self._propose(request, ledger, answer)
            return

        def propose() -> None:
            if replica.ledger.state(txid) is State.FORGOTTEN and not replica.ledger.in_gap(txid):
                answer(outcome_queries.forgotten_status(txid, replica))
            else:
                self._propose(request, replica.ledger, answer)

        self._handlers.after_read_barrier(NOT_ATTEMPTED, propose, answer, request.timeout_ms)

    def _propose(self, request: operations.DecideRequest, ledger: Ledger, answer: OnAnswer) -> None:
        txid, verdict, branches, reason, timeout_ms, cause, branch, code = request

        def on_result(result: Result | RaftcoordError) -> None:
            answer(self._build_response(txid, verdict, branches, result))
            if type(result) is DecideResult:
                if result.first:
                    self._on_recorded(result.decision)
                elif decision is None:  # this may be the result of a resent copy of the proposal
                    self._deliver(result.decision)
                if self._events.decisions_wanted:
                    self._events.emit(Decided(txid, result.state, result.first))
                if self._events.transactions_wanted and (abort := make_abort_event(result)):
                    self._events.emit(abort)

        decision = ledger.decision(txid)
        if decision is not None:
            on_result(DecideResult(decision.state, decision, False))
            return
        now_ms = self._env.wall_ms()
        outcome_queries.check_decidable(txid, now_ms)
        deadline = self._loop.time() + timeout_ms / 1000
        command = make_decide((txid, verdict, branches, reason, "", now_ms, None, None, None, None))
        # Without its cause, a branch would make every abort look like a no vote (abort_reasons.infer_cause).
        if (cause or branch or code) and ledger.version >= CAUSES:
            command = command._replace(branch=branch or "", cause=(cause or AbortCause.OTHER).value, code=code)
        elif code:
            command = command._replace(reason=prefix_with_code(reason, code)[: limits.REASON_LENGTH_MAX])
        self._pauses.propose(command, deadline, on_result)

    def _build_response(
        self, txid: TxId, verdict: Verdict, branches: tuple[str, ...], result: Result | RaftcoordError
    ) -> TxnStatus | RaftcoordError:
        """Return the response for a program that proposed ``verdict`` and got ``result`` from the ledger."""
        if not isinstance(result, DecideResult):
            return _make_proposal_error(txid, result)
        decision = result.decision
        if decision is None:
            in_gap = self._replica.ledger.in_gap(txid)
            return (
                DecisionLost(txid, LOST_REASON)
                if in_gap
                else InDoubt(txid, outcome_queries.FORGOTTEN_AFTER_PROPOSAL_REASON)
            )
        if verdict and not result.first and outcome_queries.is_other_transaction(decision, branches, self._replica):
            return outcome_queries.txid_used_error(txid, decision)
        return outcome_queries.status_of_decision(decision)

    def _on_recorded(self, decision: Decision | None) -> None:
        """Record the duration of a newly decided transaction, and deliver its outcome."""
        if decision is None or not (decision.branches or decision.cause):
            return
        # The txid contains the transaction's start time, taken from the client's clock.
        took_s = max(0, self._env.wall_ms() - decision.txid.ms) / 1000
        self._durations.add(took_s)
        if self._events.transactions_wanted:
            self._events.emit(BlockDecided(decision.txid, decision.state, took_s))
        self._deliver(decision)

    def _deliver(self, decision: Decision | None) -> None:
        """Deliver an outcome to the participants connected here. The leader delivers it to the others."""
        if decision is None:
            return
        for branch in decision.outstanding:
            if self._sessions.is_connected(branch):
                self._delivery.deliver(decision.txid, decision.verdict, branch)


def _make_proposal_error(txid: TxId, result: object) -> RaftcoordError:
    """Return the error for a failed proposal: ``result`` itself if nothing was attempted, otherwise InDoubt."""
    return (
        result if isinstance(result, (Unavailable, Overloaded)) else InDoubt(txid, outcome_queries.UNCONFIRMED_REASON)
    )


def _parse_batch(requests: Sequence[frames.Message], now_ms: int) -> tuple[list[Decide], int] | None:
    """Return the Decide commands for ``requests`` and their shortest timeout (ms).

    Returns None if a request is invalid (api/fields.py) or has a reason, or if the timeouts differ too much.
    """
    try:
        raw, verdicts, names, reasons, timeouts = zip(*map(_params, requests), strict=True)
        if set(map(type, verdicts + timeouts)) != {int} or not set(verdicts) <= VERDICTS.keys() or set(reasons) != {""}:
            return None
        if set(map(type, names)) != {list}:
            return None
        shortest = min(timeouts)
        longest = max(timeouts)
        if not limits.TIMEOUT_MS_MIN <= shortest <= longest <= limits.TIMEOUT_MS_MAX:
            return None
        branches = list(map(fields.BRANCHES.read, names)) if any(names) else repeat(())
    except TypeError, ValueError, LocalProtocolError:
        return None
    txids = decode_txids(raw)
    if txids is None or longest - shortest > longest * _TIMEOUT_SPREAD_MAX:
        return None
    if max(txids) >= txid_lower_bound(now_ms + limits.DECIDE_FUTURE_MS_MAX):
        return None
    parsed_verdicts = map(VERDICTS.__getitem__, verdicts)
    none = repeat(None)
    rows = zip(txids, parsed_verdicts, branches, repeat(""), repeat(""), repeat(now_ms), none, none, none, none)
    return list(map(make_decide, rows)), shortest
