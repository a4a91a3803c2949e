"""The rows of one transaction in the home database: its key, the claims of its steps, its tasks and its messages.

raftcoord/steps/__init__.py describes the protocol. The rows are written as soon as the program's connection to the home
is enlisted, so that every savepoint on that connection undoes them. Other savepoints take them back: they are then
deleted before the prepare.

A step and the commit need the home. If the program has not enlisted it, raftcoord enlists its own connection. If the
program enlists the home after that, raftcoord's branch is rolled back, and the rows are written again in the new one.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from raftcoord import limits
from raftcoord._internal.env import wall_ms
from raftcoord.api.object_snapshots import DoesNotFit
from raftcoord.client.txn import own_session
from raftcoord.client.txn.branches import Enlisted
from raftcoord.client.txn.coordinator import ClientCoordinator
from raftcoord.client.txn.request import Request
from raftcoord.client.txn.services import ClientServices
from raftcoord.databases.session import DriverSession
from raftcoord.databases.steps import ConnectionLost, SqlError, Steps
from raftcoord.errors import AbortCause, ConfigError, LocalProtocolError, RaftcoordError, Refused, Unavailable
from raftcoord.outbox.messages import PendingMessage, schemas_with_outbox
from raftcoord.steps import tables, values
from raftcoord.steps.functions import Step, Task, step_arguments, task_arguments
from raftcoord.steps.jobs import Job, error_text
from raftcoord.steps.store import Store, identity_of
from raftcoord.steps.tables import JobState, is_locked
from raftcoord.steps.undo import UNKNOWN, KnownStep, may_repeat, store_result
from raftcoord.types import Payload, TxId


@dataclass(eq=False)
class _Row:
    """``is_wanted``: it is to be committed. ``is_written``: it was inserted into the present branch."""

    is_wanted: bool = True
    is_written: bool = False


@dataclass(eq=False, kw_only=True)
class _Claim(_Row):
    """``owner`` differs for each claim, so that a rollback to a savepoint cannot bring back an older one unnoticed."""

    step_id: str
    owner: str


@dataclass(eq=False, kw_only=True)
class _Task(_Row):
    job: Job


@dataclass(eq=False, kw_only=True)
class _Message(_Row):
    message: PendingMessage


class HomeBranch:
    """The HomeHooks of ``coordinator``."""

    def __init__(self, coordinator: ClientCoordinator, services: ClientServices, request: Request) -> None:
        self._coordinator = weakref.proxy(coordinator)  # a cycle would keep the connections of a dropped block open
        self._services = services
        self.request = request
        self._txid = str(coordinator.minted)
        self._rows: list[_Row] = []
        self._branch: Enlisted | None = None
        """The home's branch, once it is verified and has the key."""
        self._own: tuple[DriverSession, Enlisted] | None = None
        self._intents: list[Job] | None = None
        """The unfinished steps of the request, including those of earlier attempts."""
        self._running = 0
        self._result = values.dump(None, "", 1)
        self._outbox: list[str] | None = None
        is_concurrent = services.in_loop and services.wait is None
        self._turn: AbstractAsyncContextManager[Any] = asyncio.Lock() if is_concurrent else nullcontext()
        """Tasks can run steps at the same time, but only one can use the connection."""
        request.begin_attempt(coordinator.minted, coordinator.timeout)

    @property
    def position(self) -> int:
        return len(self._rows)

    def take_back(self, position: int) -> None:
        for row in self._rows[position:]:
            row.is_wanted = False

    def store_result(self, result: Any) -> Any:
        """Keep ``result`` for the key's row. Returns it as a repeat of the request will get it."""
        self._result = values.dump(result, "the result of a function with a key", limits.REQUEST_RESULT_BYTES_MAX)
        return values.load(self._result)

    def add_task(self, task: Task[...], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> None:
        arguments = task_arguments(task, args, kwargs)
        self.request.home.check_resources()
        self._rows.append(_Task(job=self._new_job(task.name, arguments, JobState.WAITING)))

    def add_message(self, topic: str, key: str, message: Payload) -> None:
        self.request.home.check_resources()
        self._rows.append(_Message(message=PendingMessage(topic, key, message)))

    async def write_if_enlisted(self, position: int) -> None:
        """Write the new rows now if the home is enlisted, and otherwise when it is.

        If that fails, the row at ``position`` is taken back, because the program may catch the error and commit.
        """
        try:
            async with self._turn:
                store = await self._store()
                if self._coordinator.branch_named(store.resource.name) is not None:
                    await self._write(store, await self._join(store))
        except BaseException:
            self._rows[position].is_wanted = False
            raise

    async def step(self, step: Step[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """See Transaction.step."""
        arguments = step_arguments(step, args, kwargs)
        self._running += 1
        try:
            async with self._turn:
                store = await self._store()
                claim, intent = await self._claim(store, step, arguments)
            try:
                return await self._call(store, step, intent, partial(step.function, intent.id, *args, **kwargs))
            except BaseException:
                claim.is_wanted = False  # the program may catch the exception and commit
                raise
        finally:
            self._running -= 1

    async def _claim(self, store: Store, step: Step[..., Any], arguments: str) -> tuple[_Claim, Job]:
        """Claim an intent of an earlier call with the same arguments, or else a new one."""
        self._coordinator.check_can_commit()
        if sum(isinstance(row, _Claim) for row in self._rows) >= limits.STEPS_MAX:
            raise LocalProtocolError(f"a transaction can run at most {limits.STEPS_MAX} steps. Nothing was called")
        branch, request, digest = await self._join(store), self.request, values.digest(arguments)
        await self._write(store, branch)
        if self._intents is None:
            may_have_some = request.has_key or request.open_steps
            self._intents = await self._outside(store, store.steps.unfinished_of, request.id) if may_have_some else []
            request.open_steps.update(each.id for each in self._intents)
        self._coordinator.check_can_commit()  # the wait for the key may have used up the time
        for intent in self._intents:
            is_same = (intent.state, intent.name, intent.digest) == (JobState.OPEN, step.name, digest)
            if is_same and (claim := await self._insert_claim(store, branch, intent.id)):
                claim.is_wanted = False
                taken = await self._outside(store, self._take_over, store, intent.id)
                if taken is not None and (taken.result is not None or may_repeat(taken, step)):
                    claim.is_wanted = True
                    return claim, taken
        number = max((each.number for each in self._intents), default=0) + 1
        due_ms = self._due_ms()
        intent = self._new_job(step.name, arguments, JobState.OPEN)._replace(
            owner=self._txid, number=number, digest=digest, due_ms=due_ms, settled_ms=due_ms
        )
        claim = await self._insert_claim(store, branch, intent.id)
        assert claim is not None  # the id is new
        claim.is_wanted = False
        request.open_steps.add(intent.id)
        self._intents.append(intent)
        await self._outside(store, store.steps.insert, intent)
        claim.is_wanted = True
        return claim, intent

    async def _insert_claim(self, store: Store, branch: Enlisted, step_id: str) -> _Claim | None:
        """None if the step is claimed: by an undo, by a committed transaction, or earlier in this one."""
        claims = store.in_branch(tables.CLAIMS)
        own = [row for row in self._rows if isinstance(row, _Claim) and row.step_id == step_id and row.is_written]
        if unwanted := [row for row in own if not row.is_wanted]:
            await self._present_claims(store, branch, unwanted)
        claim = _Claim(step_id=step_id, owner=f"{self._txid}-{len(self._rows)}", is_written=True)
        if not await self._coordinator.run_in(branch, claims.insert_new({"id": step_id, "owner": claim.owner})):
            return None
        self._rows.append(claim)
        return claim

    def _take_over(self, store: Store, step_id: str) -> Job | None:
        """Restart the grace period of the request's steps. Returns the intent, unless it is no longer open."""
        where, due_ms = store.steps.table.where, self._due_ms()
        store.steps.update(where(**self.request.id.columns(), state=JobState.OPEN), due_ms=due_ms)
        intent = store.steps.get(step_id)
        if intent is None or intent.state is not JobState.OPEN:
            return None
        store.steps.update(
            where(id=step_id, state=JobState.OPEN), owner=self._txid, txid=self._txid, due_ms=due_ms, settled_ms=due_ms
        )
        if intent.txid != self._txid and self.request.has_key:
            reason = "it ended without a commit, and a retry took over its steps"
            store.record_attempt(intent.request, intent.txid, reason, TxId.parse(intent.txid).ms)
        return intent

    async def _call(self, store: Store, step: Step[..., Any], intent: Job, function: Callable[[], Any]) -> Any:
        request = self.request
        if intent.result is not None:
            request.known.setdefault(intent.id, KnownStep(step, UNKNOWN))
            try:
                return values.load(intent.result)
            except DoesNotFit as error:
                raise LocalProtocolError(f"the result of step {step.name} cannot be restored: {error}") from None
        is_repeat = intent.txid != self._txid or intent.id in request.known
        request.known[intent.id] = KnownStep(step, UNKNOWN)
        try:
            result = await request.call(function)
        except Refused as refusal:
            if is_repeat and step._lookup is not None:  # the earlier call may have had an effect, so the undo looks
                raise
            is_unknown = store.steps.table.where(state=JobState.OPEN, result=None)
            with suppress(SqlError, ConnectionLost):  # a worker then repeats the call, and gets the same refusal
                await request.call(
                    store.steps.finish, [intent.id], JobState.REFUSED, is_unknown, last_error=error_text(refusal)
                )
            request.open_steps.discard(intent.id)
            raise
        request.known[intent.id] = KnownStep(step, result)
        stored = values.dump(result, f"the result of step {step.name}", limits.STEP_VALUE_BYTES_MAX)
        request.known[intent.id] = KnownStep(step, values.load(stored))  # the program may change its own copy
        with suppress(SqlError, ConnectionLost):  # a commit does not need it, and a worker can ask the provider
            await request.call(store_result, store, intent.id, stored)
        return values.load(stored)

    async def before_enlist(self, name: str) -> None:
        """Give up raftcoord's own branch if the program enlists the home."""
        async with self._turn:
            if self._own is not None and self._own[1].gid.branch == name:
                self._branch = None
                for row in self._rows:
                    row.is_written = False
                await self._coordinator.discard(self._own[1])
                self.release()

    async def branch_begun(self, branch: Enlisted) -> None:
        store = self.request.home.opened
        if store is not None and branch.gid.branch == store.resource.name:
            await self._set_up(store, branch)

    async def before_prepare(self) -> None:
        request, coordinator = self.request, self._coordinator
        if self._running:
            raise coordinator.aborted("a step was still running at the end of the block; await it inside the block")
        if not request.has_key and not any(row.is_wanted or row.is_written for row in self._rows):
            return
        store = await self._store()
        branch = await self._join(store)
        await self._write(store, branch)
        for row in self._rows:
            if row.is_written and not row.is_wanted and not isinstance(row, _Claim):
                await coordinator.run_in(branch, self._delete(store, row))
        if claims := [row for row in self._rows if isinstance(row, _Claim) and row.is_written]:
            request.kept_steps = await self._present_claims(store, branch, claims)
        request.has_tasks = any(isinstance(row, _Task) for row in self._rows)
        if request.has_key:
            keys = store.in_branch(tables.KEYS)
            update = keys.update(keys.where(**request.id.columns(), txid=self._txid), result=self._result)
            if not await coordinator.run_in(branch, update):  # a savepoint of a framework has removed the row
                await self._insert_key(store, branch, self._result)

    def release(self) -> None:
        """Give back raftcoord's own connection, after its branch has ended."""
        own, self._own, store = self._own, None, self.request.home.opened
        if own is not None and own[1].ended and store is not None:
            store.branches.give_back(own[0])

    async def _store(self) -> Store:
        home = self.request.home
        store: Store = home.opened or await self.request.call(home.open)
        return store

    async def _outside(self, store: Store, function: Callable[..., Any], *args: Any) -> Any:
        with store.reporting():
            return await self.request.call(function, *args)

    async def _join(self, store: Store) -> Enlisted:
        """The home's branch. raftcoord enlists its own connection if the program has not."""
        if self._branch is None:
            if (branch := self._coordinator.branch_named(store.resource.name)) is not None:
                await self._set_up(store, branch)
            else:
                await self._enlist_own(store)
        assert self._branch is not None
        return self._branch

    async def _enlist_own(self, store: Store) -> None:
        name = store.resource.name
        while True:
            session, was_idle = await self._outside(store, store.branches.take)
            try:
                await self._coordinator.enlist(own_session.for_caller(session, self._services))
                return
            except Unavailable:
                if not (was_idle and session.is_closed()) or self._coordinator.branch_named(name) is not None:
                    raise
                store.branches.close_idle()  # the server has closed them
            finally:
                if (branch := self._coordinator.branch_named(name)) is not None:
                    branch.is_internal, self._own = True, (session, branch)
                else:
                    session.close()

    async def _set_up(self, store: Store, branch: Enlisted) -> None:
        """Verify the home's branch, and write the key and the earlier rows."""
        if branch.facts.home is not store:
            is_same_kind = branch.session.database.name == store.database.name
            identity = await self._coordinator.run_in(branch, identity_of(store)) if is_same_kind else ""
            if not identity or not await self._outside(store, store.has_identity, identity):
                raise ConfigError(
                    f"the connection that is enlisted as {store.resource.name!r} does not lead to the database in that "
                    f"resource's URL ({store.resource.shown()}), so a worker would undo steps that are committed. "
                    "Correct one of the two. Nothing was called"
                )
            branch.facts.home = store
        if self.request.has_key:
            await self._insert_key(store, branch, None)
        await self._write(store, branch)
        self._branch = branch

    async def _insert_key(self, store: Store, branch: Enlisted, result: str | None) -> None:
        request, keys = self.request, store.in_branch(tables.KEYS)

        def insert() -> Steps[bool]:
            try:
                return (yield from keys.insert_new(request.key_row(store, result)._asdict(), request.wait_ms))
            except SqlError as error:
                if not is_locked(store.database, error):
                    raise
                return False

        is_new = await self._coordinator.run_in(
            branch, branch.session.dialect.with_lock_wait(insert(), request.wait_ms)
        )
        request.has_met_key, request.is_duplicate = True, not is_new
        if not is_new:
            raise self._fatal(request.in_progress())

    async def _write(self, store: Store, branch: Enlisted) -> None:
        """Insert the rows that the branch does not have yet."""
        for row in self._rows:
            if row.is_wanted and not row.is_written:
                is_new = await self._coordinator.run_in(branch, self._insert(store, row))
                row.is_written = True
                if isinstance(row, _Claim):
                    await self._check_claim(store, row, is_new=is_new)

    async def _check_claim(self, store: Store, claim: _Claim, *, is_new: bool) -> None:
        """While raftcoord's own branch was replaced, nothing held the claim."""
        try:
            intent = await self._outside(store, store.steps.get, claim.step_id) if is_new else None
        except BaseException:
            self._fatal(self._coordinator.aborted("a step could not be verified", cause=AbortCause.NOT_CONNECTED))
            raise
        if intent is None or intent.state is not JobState.OPEN:
            raise self._fatal(self._coordinator.aborted("one of its steps was undone in the meantime; try again"))

    def _fatal(self, error: RaftcoordError) -> RaftcoordError:
        self._coordinator.set_rollback_only(error)
        return error

    def _insert(self, store: Store, row: _Row) -> Steps[bool]:
        if isinstance(row, _Claim):
            return (yield from store.in_branch(tables.CLAIMS).insert_new({"id": row.step_id, "owner": row.owner}))
        if isinstance(row, _Task):
            return (yield from store.in_branch(tables.TASKS).insert_new(row.job.row(is_step=False)))
        assert isinstance(row, _Message)
        if self._outbox is None:
            self._outbox = yield from schemas_with_outbox(store.database)
        yield from row.message.insert(store.database, self._outbox)
        return True

    def _delete(self, store: Store, row: _Row) -> Steps[None]:
        """The query comes first, because MariaDB locks the gap where a DELETE finds no row."""
        if isinstance(row, _Task):
            tasks = store.in_branch(tables.TASKS)
            if (yield from tasks.select("id", tasks.where(id=row.job.id))):
                yield from tasks.delete(tasks.where(id=row.job.id))
        elif isinstance(row, _Message):
            yield from row.message.delete(store.database, self._outbox or [])

    async def _present_claims(self, store: Store, branch: Enlisted, own: list[_Claim]) -> set[str]:
        """Delete the unwanted claims. Returns the steps of the others, unless a savepoint has removed them."""
        claims = store.in_branch(tables.CLAIMS)

        def reconcile() -> Steps[set[str]]:
            rows = yield from claims.select("owner", claims.where(id=[claim.step_id for claim in own]))
            present = [claim for claim in own if (claim.owner,) in rows]
            for claim in present:
                if not claim.is_wanted:
                    yield from claims.delete(claims.where(id=claim.step_id))
            return {claim.step_id for claim in present if claim.is_wanted}

        kept: set[str] = await self._coordinator.run_in(branch, reconcile())
        return kept

    def _new_job(self, name: str, arguments: str, state: JobState) -> Job:
        now_ms = wall_ms()
        return Job(str(TxId.new()), *self.request.id, name, arguments, state, "", self._txid, now_ms, now_ms, 0, None)

    def _due_ms(self) -> int:
        """When a worker may undo a step: a grace period after the timeout of this transaction."""
        left_ms: int = round(max(0.0, self._coordinator.left()) * 1000)
        return wall_ms() + left_ms + self.request.home.undo_after_ms
