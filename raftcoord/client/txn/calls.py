"""Implements ``tx.call``, which calls participants from a client-coordinated transaction.

A participant that votes yes is prepared, and waits for the outcome. Each proposal lists the participants that may be
prepared, and the nodes deliver the outcome to them. If a vote is unknown, the transaction must abort.

The client must release any prepared participants that the decision does not list:

- After a savepoint rollback, it sends ``take_back`` immediately. No COMMIT will list the participant.
- If another ABORT was recorded first, it sends ``finish`` at the end of the block.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

from raftcoord import limits
from raftcoord.api import operations
from raftcoord.api.fields import to_milliseconds, validate_seconds
from raftcoord.client.transport.attempts import may_call_service
from raftcoord.client.transport.cluster_requests import clamp_timeout
from raftcoord.client.transport.requests import RequestExecutor
from raftcoord.client.txn.abort_reason import AbortReason
from raftcoord.client.txn.io import BlockIO
from raftcoord.client.txn.operations import Operations
from raftcoord.client.txn.rollback_only import RollbackOnly
from raftcoord.client.txn.services import ClientServices
from raftcoord.errors import (
    AbortCause,
    Aborted,
    DecisionLost,
    Declined,
    InDoubt,
    LocalProtocolError,
    NotYet,
    ParticipantUnavailable,
    RaftcoordError,
    TxidUsed,
    VoteMissing,
)
from raftcoord.types import Payload, State, TxId, Vote, VoteKind, validate_name

BACKGROUND_TIMEOUT_S: Final = limits.BACKGROUND_REQUEST_MS / 1000

_DECLINE_CAUSES: Final = (AbortCause.VOTED_NO, AbortCause.PARTICIPANT_FAILED)
_RETRY_DELAY_S: Final = 0.02


class CallChecks(Protocol):
    """See KeyedCall."""

    async def before_send(self, patience_s: float) -> None: ...
    async def on_unsent(self) -> None: ...
    async def check_refusal(self, patience_s: float, *, may_prepare: bool) -> None: ...


class ParticipantCalls:
    """A transaction's participant calls.

    ``prepared`` lists the participants that voted yes, and ``unsure`` those whose vote is unknown.
    """

    def __init__(
        self, io: BlockIO, services: ClientServices, txid: TxId, rollback_only: RollbackOnly, work: Operations
    ) -> None:
        self._work = work
        self._io = io
        self._requests = services.requests
        self._side_channel = services.side_channel
        self._rollback_only = rollback_only
        self._txid = txid
        self.called: set[str] = set()
        self.prepared: list[str] = []
        self.are_parallel = False
        """Whether a call has started while another was waiting for its vote."""
        self.unsure: list[str] = []
        self.are_named = False
        """Whether the recorded decision is this client's proposal. If so, the nodes deliver it to ``names``."""
        self._started: list[str] = []
        """The called participants, in call order."""
        self._rolled_back: list[str] = []
        self._finished: set[str] = set()

    @property
    def names(self) -> tuple[str, ...]:
        """The participants that may be prepared, excluding rolled-back calls."""
        return (*self.prepared, *self.unsure)

    def list_unfinished(self) -> tuple[str, ...]:
        """Return the participants that may still hold a reservation."""
        return tuple(name for name in dict.fromkeys((*self.names, *self._rolled_back)) if name not in self._finished)

    def list_unreleased(self) -> tuple[str, ...]:
        """Return the unfinished participants that will not receive the outcome automatically."""
        return tuple(name for name in self.list_unfinished() if not self.are_named or name in self._rolled_back)

    async def may_have_called_service(self) -> bool:
        """Return whether a RemoteStep may have done its work. Call it after the participants have applied the abort."""
        names = (*self.names, *self._rolled_back)
        return bool(names) and await self._requests.send(lambda executor: may_call_service(executor, names))

    def abort_if_vote_missing(self) -> None:
        """Mark the transaction rollback-only if a call was interrupted or is still waiting for its vote."""
        if self.unsure:
            name = self.unsure[0]
            reason = (
                f"the call to participant {name!r} was interrupted or is still running, so the participant may have "
                "prepared"
            )
            self._force_rollback(reason, name, AbortCause.NO_ANSWER)

    def _force_rollback(self, reason: str, branch: str | None, cause: AbortCause, code: str | None = None) -> Aborted:
        """Mark the transaction rollback-only, and return an Aborted exception for the caller to raise.

        The transaction stores a separate copy of the exception. Storing the raised exception would keep the stack
        frames in its traceback alive.
        """
        self._rollback_only.set(Aborted(self._txid, reason, branch, cause, code))
        return Aborted(self._txid, reason, branch, cause, code)

    # -- calling --------------------------------------------------------------------------------------------------

    async def call(
        self, participant: str, payload: Payload, timeout: float | None, left: float, checks: CallChecks | None
    ) -> Payload:
        """Implement ``Transaction.call``. ``left`` is the transaction's remaining time in seconds."""
        name = validate_name(participant, "participant")
        if name in self.called:
            raise LocalProtocolError(
                f"participant {name!r} was already called in this transaction; put all its work into one payload, or "
                "begin a new transaction"
            )
        if left <= 0:
            raise Aborted(
                self._txid, "the transaction timed out before the participant was called", name, AbortCause.TIMEOUT
            )
        patience_s = left if timeout is None else min(left, validate_seconds(timeout))
        self._started.append(name)
        self._work.check_scopes()  # again, because another thread may have set a savepoint since the caller's check
        self.called.add(name)
        self.are_parallel |= bool(self.unsure)
        self.unsure.append(name)
        deadline = self._io.time() + left
        try:
            if checks is not None:  # after the lines above, so that a savepoint or commit in another task sees the call
                await checks.before_send(patience_s)
                left = deadline - self._io.time()
            vote = await self._request_vote(name, payload, min(patience_s, left), left)
        except InDoubt as error:
            cause = error.cause if isinstance(error, VoteMissing) else AbortCause.CONNECTION_LOST
            reason = f"{error.why}; the participant may have prepared, so this transaction can only be aborted"
            raise self._force_rollback(reason, name, cause) from None
        except RaftcoordError as error:
            self.unsure.remove(name)  # the request never reached the participant
            if checks is not None and isinstance(error, NotYet):
                await checks.on_unsent()
            self.called.discard(name)
            if isinstance(error, NotYet):  # `run` would not retry NotYet
                raise ParticipantUnavailable(str(error), self._txid, name, AbortCause.NOT_CONNECTED) from None
            if isinstance(error, TxidUsed):
                raise await self._handle_external_abort(error) from None
            raise
        if vote.kind is VoteKind.YES:
            self.prepared.append(name)  # before the next line: Ctrl-C may come between the two
        is_declined = vote.kind is VoteKind.NO and (vote.cause in _DECLINE_CAUSES or not vote.cause.retryable)
        if is_declined and checks is not None:  # the vote stays unsure, so an interruption here prevents the commit
            patience_s = min(patience_s, deadline - self._io.time())
            await checks.check_refusal(patience_s, may_prepare=name in self._rolled_back)
        self.unsure.remove(name)
        if vote.kind is not VoteKind.NO:
            return vote.result
        if is_declined:
            raise Declined(name, vote.reason, self._txid, vote.cause, vote.code)
        message = f"participant {name!r} could not accept the call and made no changes: {vote.reason}"
        raise ParticipantUnavailable(message, self._txid, name, vote.cause, vote.code)

    async def _request_vote(self, name: str, payload: Payload, patience_s: float, left: float) -> Vote:
        """Request the participant's vote. If the node fails, retry through another node.

        Retrying is safe, because a participant that has already prepared only repeats its yes vote.
        """
        io = self._io
        began = self._io.time()
        lost: list[str] = []
        while True:
            used_s = io.time() - began if lost else 0.0
            held_ms = to_milliseconds(clamp_timeout(left - used_s))
            try:
                vote = await self._requests.ask(
                    operations.CALL, self._txid, name, payload, held_ms, seconds=patience_s - used_s
                )
            except VoteMissing, DecisionLost:
                raise
            except InDoubt as error:
                lost.append(error.why)
                if len(lost) > limits.MEMBERS_MAX or io.time() + _RETRY_DELAY_S >= began + patience_s:
                    raise
                await io.sleep(_RETRY_DELAY_S)
            except RaftcoordError:
                if lost:
                    raise InDoubt(self._txid, lost[0]) from None
                raise
            else:
                if lost and vote.kind is not VoteKind.YES:  # the first request may arrive late, and prepare
                    self._release_later([name])
                return vote

    async def _handle_external_abort(self, used: TxidUsed) -> Aborted:
        """Handle a decision made outside this block, and return the Aborted error to raise.

        The decision must be ABORT, because only this block can propose COMMIT. The transaction becomes rollback-only.
        """
        unexplained = Aborted(self._txid, str(used), None, AbortCause.DECIDED_ELSEWHERE)
        self._rollback_only.begin_critical_section(unexplained)
        reason = AbortReason(str(used), AbortCause.DECIDED_ELSEWHERE)
        with suppress(RaftcoordError):
            status = await self._requests.ask(operations.STATUS, self._txid, seconds=limits.RELEASE_WAIT_MS / 1000)
            if status.state is State.ABORTED and status.cause is not None:
                reason = AbortReason(status.reason, status.cause, status.branch or None, status.code)
        error = self._force_rollback(reason.reason, reason.branch, reason.cause, reason.code)
        self._rollback_only.end_critical_section(unexplained)
        return error

    # -- releasing ------------------------------------------------------------------------------------------------

    def mark_rollback_point(self) -> Callable[[], None]:
        """Return a non-blocking function that rolls back all calls started after this point.

        A call that started before this point is not rolled back, even if its vote arrives later.
        """
        position = len(self._started)

        def roll_back() -> None:
            if self._io.is_child():
                return
            own = self._started[position:]
            if any(name in self.unsure for name in own):
                self.abort_if_vote_missing()  # otherwise a late yes vote would commit the rolled-back call
            undone = [name for name in self.prepared if name in own]
            for name in undone:  # first: a participant must not be released while a COMMIT could name it
                self.prepared.remove(name)
            if undone:
                self._release_later(undone)

        return roll_back

    def _release_later(self, names: Sequence[str]) -> None:
        self._rolled_back += names
        self._side_channel.send(partial(self._send_rollback, tuple(names)))

    async def _send_rollback(self, names: tuple[str, ...], executor: RequestExecutor) -> None:
        await executor.ask(operations.TAKE_BACK, (self._txid, names), BACKGROUND_TIMEOUT_S)
        self._finished.update(names)

    async def finish(self, names: tuple[str, ...], seconds: float) -> None:
        """Wait until these participants have applied the outcome. An undecided transaction is aborted.

        Raises a RaftcoordError on timeout.
        """
        await self._requests.ask(operations.FINISH, self._txid, names, seconds=seconds)
        self._finished.update(names)
