"""The database branches of a joined request. A duplicate request has the same gids, so each branch is claimed."""

from contextlib import suppress
from typing import Any, Final

from raftcoord.api import operations
from raftcoord.client.txn.branches import EnlistedBranch
from raftcoord.client.txn.enlistments import Enlistments
from raftcoord.client.txn.joined.admission import ResolverCheck
from raftcoord.client.txn.joined.calls import ServiceCalls
from raftcoord.client.txn.joined.join import Join
from raftcoord.client.txn.joined.shared import get_join_state
from raftcoord.databases.application_writes import count_writes, may_have_written
from raftcoord.databases.database import read_identity_and_login
from raftcoord.databases.owners import Owner
from raftcoord.databases.protocols import BranchExists, SqlError
from raftcoord.databases.session import BaseSession
from raftcoord.errors import Aborted, LocalProtocolError, RaftcoordError, Unavailable
from raftcoord.steps.home.tables import KEYS
from raftcoord.types import State

_DUPLICATE_MESSAGE: Final = "another request has already joined this transaction in the same database"
_LOOKUP_TIMEOUT_S: Final = 0.5


class JoinedEnlistments(Enlistments):
    """The branches of a joined request. ``parts`` are the arguments of Enlistments."""

    def __init__(self, join: Join, service_calls: ServiceCalls, *parts: Any) -> None:
        super().__init__(*parts)
        self._join = join
        self._service_calls = service_calls
        self._writes_before: dict[EnlistedBranch, int] = {}

    async def check_undecided(self) -> None:
        """Raise Unavailable if the request is late and its transaction is already decided.

        The caller has sent its ``finish`` by then, so a prepared branch would keep its locks until the next sweep. That
        would make the requests that wait for those locks late too.
        """
        if self._join.arrival.is_late:
            row = None
            with suppress(RaftcoordError):  # a prepare is always safe
                row = await self._services.requests.ask(operations.SHOW, self._txid, seconds=_LOOKUP_TIMEOUT_S)
            if row is not None and row["state"] is not State.UNDECIDED:
                self._service_calls.finish_later()  # the caller has not received the names of the nested branches
                raise Unavailable("the request is late, and the caller's transaction has already ended")
        self._join.arrival.update_estimate()

    async def has_work(self) -> bool:
        """Return whether the view may have written a row, or has used a step, task or message."""
        if self.home is not None and self.home.position:
            return True
        for branch in self.branches:
            if await self.run(branch, may_have_written(branch.session.dialect, KEYS, self._writes_before[branch])):
                return True
        return False

    async def enlist(self, session: BaseSession) -> None:
        await super().enlist(session)
        branch = self.branches[-1]
        self._writes_before[branch] = await self.run(branch, count_writes(session.dialect))

    async def _begin_branch(self, session: BaseSession) -> EnlistedBranch:
        if session.branch in self._join.ticket.used:
            raise LocalProtocolError(f"{session.branch!r} is already part of the caller's transaction")
        if not self.branches:
            await self.check_undecided()
        admission = get_join_state(self._services).get_resolver_check(Owner(self.cluster, session.branch))
        await self._check_resolver(admission)
        try:
            branch = await super()._begin_branch(session)
        except BranchExists:
            await self._io.restore_or_close(session)
            raise Unavailable(_DUPLICATE_MESSAGE) from None
        try:
            await self._claim_branch(branch, admission)
        except RaftcoordError as error:
            await self._roll_back(branch)
            if isinstance(error, SqlError):
                raise self._errors.convert(error, branch) from None
            raise
        return branch

    async def _check_resolver(self, admission: ResolverCheck) -> None:
        if not admission.is_valid:
            await self._services.call(admission.check, self._time_limits.remaining_s() / 2)

    async def _claim_branch(self, branch: EnlistedBranch, admission: ResolverCheck) -> None:
        session = branch.session
        facts = branch.facts
        if facts.identity != admission.identity:
            facts.identity, facts.login, _ = await self._io.run(session, read_identity_and_login(session.database))
            if facts.identity != admission.identity:
                await self._services.call(admission.check_identity, facts.identity)
                await self._check_resolver(admission)
        await self._io.run(session, admission.check_permission(session.dialect, facts.login))
        if not await self._io.run(session, session.dialect.claim(branch.gid, branch.place)):
            raise Unavailable(_DUPLICATE_MESSAGE)
        branch.has_marker = True

    async def roll_back_all(self) -> None:
        if (failure := self._rollback_only.failure()) is not None:
            # If the view's refusal rolled back a savepoint around a nested call, a retry would be refused too.
            is_final = isinstance(failure.error, Aborted) and not failure.error.cause.retryable
            self._join.is_doomed = not (is_final and self._service_calls.prepared_branches)
        await super().roll_back_all()
        self._join.has_kept_changes = bool(self.describe_kept_changes())

    async def _roll_back(self, branch: EnlistedBranch, *, is_shared: bool = True) -> None:
        """Roll back the branch, or just close its connection if PREPARE may have been sent.

        A prepared branch is not rolled back here, because its gid may belong to a duplicate request.
        """
        if branch.touched:
            await branch.close(self._io)
        else:
            await super()._roll_back(branch, is_shared=is_shared)
