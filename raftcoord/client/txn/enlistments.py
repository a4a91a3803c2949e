"""The database branches of a transaction, from their enlistment to their rollback. commit.py commits them."""

from collections.abc import Collection, Coroutine
from typing import Any, Final, Protocol

from raftcoord._internal import no_nodes
from raftcoord.client.txn.begin import begin_branch
from raftcoord.client.txn.branches import EnlistedBranch
from raftcoord.client.txn.decision import Decision
from raftcoord.client.txn.errors import TransactionErrors, convert_connection_error
from raftcoord.client.txn.fences import Fences
from raftcoord.client.txn.io import BRANCH_ERRORS, BlockIO
from raftcoord.client.txn.locks import HeldLocks, get_fence_token, get_lock_names
from raftcoord.client.txn.operations import ENDED
from raftcoord.client.txn.rollback_only import RollbackOnly
from raftcoord.client.txn.savepoints import Savepoints
from raftcoord.client.txn.services import ClientServices
from raftcoord.client.txn.stages import Lifecycle, Stage
from raftcoord.client.txn.time_limits import TimeLimits
from raftcoord.databases.gid import Gid
from raftcoord.databases.protocols import BranchEnded, CannotPrepare, ConnectionLost, SqlProgram
from raftcoord.databases.session import BaseSession
from raftcoord.errors import AbortCause, ForgottenTxid, LocalProtocolError, LockLost, RaftcoordError, Unavailable
from raftcoord.types import TxId
lazy from raftcoord.steps.keys.request import Request

_BRANCH_ENDED_MESSAGE: Final = (
    "its transaction was ended inside the block; use tx.savepoint() instead of a commit or rollback"
)
_KEPT_CHANGES_ADVICE: Final = (
    "A retry would repeat those changes. Check their rows, and convert such tables with ALTER TABLE ... ENGINE = InnoDB"
)


class HomeHooks(Protocol):
    """The callbacks that maintain a transaction's rows in the home database; see steps/transaction/home_branch.py."""

    @property
    def request(self) -> Request: ...

    @property
    def position(self) -> int:
        """The number of steps, tasks and messages so far."""

    @property
    def last_branch_to_commit(self) -> EnlistedBranch | None:
        """The home database's branch if the transaction has tasks, otherwise None.

        This branch commits last, because its commit makes the tasks visible to workers.
        """

    def mark_rolled_back(self, position: int) -> None:
        """Mark the steps, tasks and messages from ``position`` onward as rolled back."""

    async def on_branch_begin(self, branch: EnlistedBranch) -> None:
        """Set up a new branch before any savepoints or application statements."""

    async def before_prepare(self) -> None:
        """Write the home database rows that are still pending, before the branches are prepared."""


class Enlistments:
    """The database branches of one transaction, with their savepoints and fences."""

    def __init__(
        self,
        io: BlockIO,
        services: ClientServices,
        txid: TxId,
        lifecycle: Lifecycle,
        rollback_only: RollbackOnly,
        time_limits: TimeLimits,
        decision: Decision,
        errors: TransactionErrors,
    ) -> None:
        self._io = io
        self._services = services
        self._txid = txid
        self._lifecycle = lifecycle
        self._rollback_only = rollback_only
        self._time_limits = time_limits
        self._decision = decision
        self._errors = errors
        self.branches: list[EnlistedBranch] = []
        self.home: HomeHooks | None = None
        """Set once the transaction has a key, a step, a task or a message."""
        self._savepoints: Savepoints | None = None
        self.fences: Fences | None = None
        self.cluster = "" if services.settings.has_nodes else no_nodes.CLUSTER_ID
        """The id of the cluster, once the nodes have admitted the transaction."""
        self._was_refused = False
        """Whether ``admit`` raised an error that revealed the txid. If so, the nodes must record the outcome."""
        self._kept_changes: list[str] = []

    @property
    def savepoints(self) -> Savepoints:
        """The savepoint stack, created lazily because most transactions have none."""
        if self._savepoints is None:
            self._savepoints = Savepoints(self._io, self.branches, self._rollback_only)
        return self._savepoints

    def find(self, name: str) -> EnlistedBranch | None:
        return next((each for each in self.branches if each.gid.branch == name), None)

    @property
    def sessions(self) -> list[BaseSession]:
        """The sessions on the application's connections."""
        return [branch.session for branch in self.branches if not branch.is_internal]

    @property
    def names(self) -> list[str]:
        return [each.gid.branch for each in self.branches]

    @property
    def has_several_servers(self) -> bool:
        """Whether the program holds locks in several sessions, so that no server can detect all of its deadlocks."""
        return sum(each.session.database.server is not None and not each.is_internal for each in self.branches) > 1

    # -- enlisting ----------------------------------------------------------------------------------------------------

    def check_unused(self, connection: Any, name: str) -> None:
        """Raise LocalProtocolError if the connection or the name is already enlisted."""
        for each in self.branches:
            if connection in (each.session.connection, each.session.given):
                raise LocalProtocolError(
                    f"this connection is already enlisted as branch {each.gid.branch!r}; enlist each connection once"
                )
            if each.gid.branch == name and not each.is_internal:
                raise LocalProtocolError(
                    f"a branch named {name!r} is already enlisted; give each connection its own name"
                )

    async def admit(self) -> None:
        """Ask the nodes to admit the transaction, and store the id of their cluster."""
        try:
            self.cluster = await self._services.requests.admit(self._txid, self._time_limits.remaining_s())
        except Unavailable, ForgottenTxid:
            self._was_refused = True
            raise
        if self._was_refused:
            self._decision.require_record()

    async def enlist(self, session: BaseSession) -> None:
        """Begin a branch on ``session``, and verify that it is connected to the named resource."""
        if not session.dialect.commits_alone:
            self._services.settings.require_nodes("MySQL or MariaDB")
        await self._io.check_fit(session)
        if self.branches and self.branches[0].gid.branch != session.branch:
            self._time_limits.enforce_timeout()
        if not self.cluster:
            await self.admit()
            if session.is_closed():  # the connection was lost during the preflight check
                session.check_fit()
        try:
            try:
                branch = await self._begin_branch(session)
                has_home = self.home is not None  # again, because another task may have begun a step
                if not branch.has_idle_limit and self._time_limits.needs_idle_limit_now(session, has_home=has_home):
                    await self._io.run(session, self._time_limits.set_idle_limit(branch, is_new=True))
                if (home := self.home) is None and self._savepoints is not None and self._savepoints.are_open:
                    await self._io.run(session, self.savepoints.recreate_in_new_branch())
                if self._lifecycle.stage >= Stage.CLOSED:  # the end of the block stopped waiting for this task
                    raise ConnectionLost(ENDED)
                self.branches.append(branch)
            except BRANCH_ERRORS as error:
                await (self._io.close if isinstance(error, ConnectionLost) else self._io.restore_or_close)(session)
                raise convert_connection_error(error, f"branch {session.branch!r} was not enlisted") from None
        except GeneratorExit, RaftcoordError:
            raise
        except BaseException:  # after Ctrl-C, for example, the last statement may or may not have run
            await self._io.close_all([session])
            raise
        if home is not None:
            await self._set_up_branch(branch, home)

    def _begin_branch(self, session: BaseSession) -> Coroutine[Any, Any, EnlistedBranch]:
        gid = Gid(self.cluster, self._txid, session.branch)
        usual = self._services.settings.usual_limits
        time_limits = self._time_limits
        has_home = self.home is not None
        idle_ms = time_limits.idle_limit_ms() if time_limits.needs_idle_limit_now(session, has_home=has_home) else 0
        deadline = self._io.time() + time_limits.remaining_s()
        wanted = time_limits.build_branch_limits(session, idle_ms, has_home=has_home)
        return begin_branch(self._io, session, gid, wanted, usual, deadline)

    async def _set_up_branch(self, branch: EnlistedBranch, home: HomeHooks) -> None:
        """Run the home database hook for a new branch, then recreate the open savepoints on it.

        The hook runs first, so that a savepoint rollback does not remove rows that were added before the savepoint.
        """
        interrupted = CannotPrepare("enlisting a connection failed or was interrupted", AbortCause.OTHER)
        self._rollback_only.begin_critical_section(interrupted)
        try:
            await home.on_branch_begin(branch)
            await self.run(branch, self.savepoints.recreate_in_new_branch())
        except RaftcoordError as error:
            self._errors.set_rollback_only(error)
            self._rollback_only.end_critical_section(interrupted)
            raise
        self._rollback_only.end_critical_section(interrupted)

    # -- inside the block ---------------------------------------------------------------------------------------------

    async def run[T](self, branch: EnlistedBranch, steps: SqlProgram[T]) -> T:
        """Run a SQL program in a branch. A failure or interruption makes the transaction rollback-only."""
        if self._lifecycle.stage >= Stage.CLOSED or branch.ended:  # the statement would run in autocommit
            raise LocalProtocolError(ENDED)
        if self._lifecycle.stage is Stage.OPEN:
            branch.session.check_result_finished()
        interrupted = CannotPrepare(
            "the transaction was interrupted while raftcoord was running one of its own statements", AbortCause.OTHER
        )
        self._rollback_only.begin_critical_section(interrupted)
        branch.session.on_application_done()
        try:
            if branch.session.has_ended():
                raise BranchEnded(_BRANCH_ENDED_MESSAGE)
            result = await self._io.run(branch.session, steps)
        except BRANCH_ERRORS as error:
            self._rollback_only.set(error, branch)
            self._rollback_only.end_critical_section(interrupted)
            raise self._errors.convert(error, branch) from error.__cause__
        self._rollback_only.end_critical_section(interrupted)
        return result

    async def limit_idle_time(self, but: EnlistedBranch | None = None) -> None:
        """Set a server-side idle timeout on all current and future branches except ``but``.

        The timeout releases their locks if the application stalls.
        """
        self._time_limits.require_idle_limits()
        for branch in tuple(self.branches):
            if branch is not but and not branch.has_idle_limit and branch.session.database.server is not None:
                await self.run(branch, self._time_limits.set_idle_limit(branch, is_new=False))

    def check_usable(self) -> None:
        """Raise Aborted if a branch has failed or is disconnected, or LocalProtocolError if it was ended."""
        for branch in self.branches:
            if not branch.session.freezes and branch.session.is_closed():
                raise self._errors.make_aborted("its connection is closed", branch.gid.branch, AbortCause.NOT_CONNECTED)
            if branch.session.is_failed():
                raise self._errors.make_aborted("a statement in this branch has failed", branch.gid.branch)
            if branch.session.has_ended():
                raise self._errors.convert(BranchEnded(_BRANCH_ENDED_MESSAGE), branch)

    async def restore_branch_name(self, session: BaseSession) -> None:
        """Restore a branch's name after a rollback to a savepoint that predates the branch."""
        (branch,) = [each for each in self.branches if each.session is session]
        assert session.joined
        wanted = self._time_limits.build_branch_limits(session, 0, branch.facts.limits)
        await self._io.run(session, session.dialect.begin_with_timeouts(branch.gid, wanted, checked=True))

    async def fence(self, name: str, held: HeldLocks | None, kept_tokens: Collection[int]) -> None:
        """See Transaction.fence."""
        self._services.settings.require_nodes(no_nodes.LOCK)
        if held is None:
            raise LocalProtocolError("this transaction holds no locks; pass a lock to fence()")
        names = get_lock_names(held)
        if self._lifecycle.stage >= Stage.ENDING or (branch := self.find(name)) is None:
            raise LocalProtocolError(
                f"no branch {str(name)[:60]!r} is enlisted; enlist that branch's connection before calling fence()"
            )
        self.fences = self.fences or Fences(self._io, self._txid, self._rollback_only)
        try:
            for lock in names:
                await self.fences.check_fence(branch, lock, get_fence_token(held), kept_tokens)
        except LockLost as error:
            self._rollback_only.set(CannotPrepare(str(error), AbortCause.LOCKED), branch)
            raise LockLost(f"{error}; the transaction was not committed") from None
        except BRANCH_ERRORS as error:
            self._rollback_only.set(error, branch)
            raise self._errors.convert(error, branch) from error.__cause__

    # -- rolling back --------------------------------------------------------------------------------------------------

    async def discard(self, branch: EnlistedBranch) -> None:
        """Roll back a branch that the application has not used, and continue without it."""
        await branch.roll_back(self._io, branch.session.dialect.rollback(branch.gid, touched=False))
        self.branches.remove(branch)

    async def roll_back_all(self) -> None:
        for branch in self.branches:
            if not branch.ended:
                await self._roll_back(branch)

    def describe_kept_changes(self) -> str:
        """Return what the databases could not roll back, or "". Such a transaction must not be retried."""
        return ". ".join([*self._kept_changes, _KEPT_CHANGES_ADVICE]) if self._kept_changes else ""

    async def _roll_back(self, branch: EnlistedBranch, *, is_shared: bool = False) -> None:
        def record(what: str) -> None:
            self._kept_changes.append(f"the rollback of branch {branch.gid.branch!r} is incomplete: {what}")

        abort = branch.session.dialect.abort(branch.gid, record, touched=branch.touched, is_shared=is_shared)
        await branch.roll_back(self._io, abort)
