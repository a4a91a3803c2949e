"""``client.transaction()``: atomic commit over connections that the caller already has.

    with raftcoord.Client.from_config("cluster.yaml") as client, client.transaction(timeout=10) as tx:
        billing = tx.enlist(pg_connection, "billing")
        orders = tx.enlist(my_connection, "orders")
        billing.execute(...)
        orders.cursor().execute(...)

The rules are in coordinator.py. Between ``enlist`` and the end of the block, only the block's thread may use
a connection.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any, ParamSpec, Self, TypeVar

from raftcoord.api import fields
from raftcoord.client.txn.context import TransactionBlock
from raftcoord.client.txn.coordinator import ClientCoordinator
from raftcoord.client.txn.io import LoopIO, ThreadIO
from raftcoord.client.txn.locks import TransactionLocks
from raftcoord.client.txn.operations import Operations, tracked
from raftcoord.client.txn.services import BlockClient
from raftcoord.databases import drivers
from raftcoord.databases.session import AsyncDriverSession, DriverSession
from raftcoord.errors import Aborted
from raftcoord.types import Payload, TxId

if TYPE_CHECKING:
    from raftcoord.client.locks import AsyncLock, Lock
    from raftcoord.client.txn.request import Request
    from raftcoord.steps.functions import Step, Task

_T = TypeVar("_T")
_P = ParamSpec("_P")


class Transaction(TransactionBlock):
    """One transaction over your database connections and services. ``Client.transaction()`` makes it.

        with client.transaction() as tx:
            tx.enlist(shop, "shop")
            shop.execute("UPDATE stock SET amount = amount - 1 WHERE item = 'tea'")
            parcel = tx.call("parcels", {"item": "tea", "to": "alice"})

    Use it with ``with``, in one thread. When the block ends, everything is committed; otherwise ``with`` raises Aborted
    (nothing is committed) or InDoubt (ask ``Client.resolve(tx.txid)``). If an exception leaves the block, everything is
    rolled back and the exception is raised.

    ``txid``: its id. ``outcome``: what the ledger has recorded; None if there was nothing to record, because no
    database or only one took part.
    """

    def __init__(
        self,
        client: BlockClient,
        timeout: float,
        complete_later: Callable[[TxId, tuple[str, ...]], None] | None = None,
        locks: TransactionLocks | None = None,
        wait: str = fields.DECIDED,
        *,
        request: Request | None = None,
        _operations: Operations | None = None,
    ) -> None:
        self._io = ThreadIO()
        services = client._services()
        if complete_later is not None:
            services = services._replace(complete_later=complete_later)
        coordinator = ClientCoordinator(self._io, services, fields.seconds(timeout), locks, wait, _operations)
        super().__init__(client, services, coordinator, request)

    def __enter__(self) -> Self:
        self._enter()
        if self._coordinator.locks is not None:
            self._io.drive(self._coordinator.take_locks())
        self._open()
        return self

    def enlist(self, connection: _T, branch: str) -> _T:
        """Add a database connection to the transaction, and return the connection to use inside the block.

        ``branch`` is the database's name under ``resources`` in cluster.yaml. The connection must be open and outside
        of a transaction. Autocommit is suspended during the block. Do not commit or roll back the connection yourself.
        For sqlite3, you must use the returned wrapper; other connections are returned unchanged.

        If the database is not set up or cannot be reached, it raises LocalProtocolError, ConfigError or Unavailable,
        and nothing was changed.
        """
        name = self._check_enlistment(connection, branch)
        session = drivers.session(connection, name)
        self._io.drive(self._enlist(session))
        enlisted: _T = session.given
        return enlisted

    def call(self, participant: str, payload: Payload, timeout: float | None = None) -> Payload:
        """Send ``payload`` to ``participant`` as part of this transaction, and return its result.

        The participant is prepared when this returns, and receives the outcome even if this program dies. Call each
        participant only once. ``timeout`` is in seconds, and defaults to the remaining time of the block.

        Raises Declined if the participant votes no, and Unavailable or Overloaded if it was not reached. In these cases
        it has reserved nothing, and the block can continue. Raises Aborted if its response is lost; the block can then
        only be aborted. Rolling back to a savepoint immediately aborts the calls made after it.
        """
        self._check_open()
        return self._io.drive(self._coordinator.call(participant, payload, timeout))

    def step(self, step: Step[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        """Call a function that is decorated with ``@raftcoord.step``, and return its result.

        It is undone if the transaction does not commit, if a savepoint around it is rolled back, or if it raises an
        exception other than a refusal. A retry of the request reuses the earlier call if the arguments and the steps
        before it are the same. Raises Aborted, before or after the call, if the transaction can no longer commit.

        The arguments and the result are stored in the home database until then. They can be plain values, Decimal,
        UUID, dates and times, enums, dataclasses, named tuples and pydantic models, up to 64 KiB.
        """
        result: _T = self._io.drive(self._step(step, args, kwargs))
        return result

    def after_commit(self, task: Task[_P], /, *args: _P.args, **kwargs: _P.kwargs) -> None:
        """Have a worker call a function that is decorated with ``@raftcoord.task``, if this transaction commits.

        It runs at least once, even if this program dies. The arguments are stored as for ``step``.
        """
        home = self._home_for_work()
        row = home.add_task(task, args, kwargs)
        self._io.drive(home.write_now(row))

    def publish(self, topic: str, key: str, message: Payload) -> None:
        """Write ``message`` to the outbox of the home database. A relay sends it if this transaction commits.

        Messages with the same ``topic`` and ``key`` are sent in the order of their commits. See raftcoord.outbox.put.
        """
        home = self._home_for_work()
        row = home.add_message(topic, key, message)
        self._io.drive(home.write_now(row))

    @contextmanager
    def savepoint(self) -> Iterator[None]:
        """A block inside the transaction. If an exception leaves it, its work is undone in every database, and the
        exception is raised.

        A connection that was enlisted inside stays in the transaction. If one of the databases cannot undo the work,
        the whole transaction is aborted.
        """
        self._check_open()
        savepoints = self._coordinator.savepoints
        name = self._io.drive(savepoints.set())
        try:
            yield
        except BaseException:
            if not self._io.is_child():
                self._io.drive(savepoints.rollback_to(name))
            raise
        self._io.drive(savepoints.release(name))

    def fence(self, branch: str, lock: Lock | None = None) -> None:
        """Refuse this transaction if a later holder of ``lock`` has already written to the database ``branch``.

        A lock does not stop a program that lost it without noticing. With a fence, the database remembers the newest
        holder's number and raises LockLost for older ones. Nothing of the transaction is then committed.

        ``lock``: an exclusive lock, not a shared one. None: all locks that this transaction holds. Call ``fence``
        before you read what you will change, and outside of savepoints. ``raftcoord lock init`` creates the table that
        it needs. Transactions with the same fence run one after another.
        """
        self._io.drive(self._fence(branch, lock))

    def enlist_session(self, session: DriverSession) -> None:
        """For integrations: let a session over a connection of your own kind take part. See ``enlist``."""
        self._check_enlistment(session.connection, session.branch)
        self._io.drive(self._enlist(session))

    def name_again(self, session: DriverSession) -> None:
        """For integrations: set the name of a branch again, after a ROLLBACK TO a savepoint that is older
        than the branch.
        """
        self._io.drive(self._coordinator.name_again(session))

    def aborted(self, reason: str, branch: str) -> Aborted:
        """For integrations: the exception to raise after the block was rolled back because of ``branch``."""
        return self._coordinator.aborted(reason, branch)

    def wait_until_released(self) -> bool:
        """For integrations, after an abort: whether the called participants release their reservations in time."""
        return self._io.drive(self._coordinator.wait_until_released())

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None = None, *_: object) -> None:
        self._leave()
        if kind is not None and self._io.is_child():
            return
        self._io.drive(self._ending(kind is None, error))


class AsyncTransaction(TransactionBlock):
    """One transaction over asynchronous connections. ``AsyncClient.transaction()`` makes it; use it with
    ``async with``. Tasks inside the block can run steps concurrently, and must end before the block does.

    It works as Transaction does, with ``await tx.enlist(...)``. A connection of sqlite3 may take part too; it blocks
    the event loop while it works.
    """

    def __init__(
        self,
        client: BlockClient,
        timeout: float,
        locks: TransactionLocks | None = None,
        wait: str = fields.DECIDED,
        *,
        request: Request | None = None,
    ) -> None:
        self._io = LoopIO()
        services = client._services()
        coordinator = ClientCoordinator(self._io, services, fields.seconds(timeout), locks, wait)
        super().__init__(client, services, coordinator, request)

    async def __aenter__(self) -> Self:
        self._enter()
        if self._coordinator.locks is not None:
            await self._io.drive(self._coordinator.take_locks())
        self._open()
        return self

    @tracked("tx")
    async def enlist(self, connection: _T, branch: str) -> _T:
        """See Transaction.enlist."""
        name = self._check_enlistment(connection, branch)
        session = drivers.async_session(connection, name)
        await self._io.drive(self._enlist(session))
        enlisted: _T = session.given
        return enlisted

    @tracked("tx")
    async def call(self, participant: str, payload: Payload, timeout: float | None = None) -> Payload:
        """See Transaction.call."""
        self._check_open()
        return await self._io.drive(self._coordinator.call(participant, payload, timeout))

    @tracked("tx")
    async def step(self, step: Step[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        """See Transaction.step. A plain function runs in a thread."""
        result: _T = await self._io.drive(self._step(step, args, kwargs))
        return result

    def after_commit(self, task: Task[_P], /, *args: _P.args, **kwargs: _P.kwargs) -> Awaitable[None]:
        """See Transaction.after_commit. Await the result."""
        home = self._home_for_work()
        row = home.add_task(task, args, kwargs)
        return _Write(lambda: self._io.drive(home.write_now(row)))

    def publish(self, topic: str, key: str, message: Payload) -> Awaitable[None]:
        """See Transaction.publish. Await the result."""
        home = self._home_for_work()
        row = home.add_message(topic, key, message)
        return _Write(lambda: self._io.drive(home.write_now(row)))

    @asynccontextmanager
    async def savepoint(self) -> AsyncIterator[None]:
        """See Transaction.savepoint.

        If it is rolled back after a task from outside has used the transaction, the commit raises LocalProtocolError.
        """
        savepoints, operations = self._coordinator.savepoints, self._operations
        async with operations.turn:
            self._check_open()
            if self._home is not None:  # tasks that were not awaited
                await self._io.drive(self._home.flush())
            name = await self._io.drive(savepoints.set())
            scope = operations.savepoint_set()
        try:
            scope.enter()
            yield
        except BaseException:
            scope.is_rolled_back = True
            raise
        finally:
            scope.leave()
            async with operations.turn:
                operations.savepoint_ended(scope, is_rolled_back=scope.is_rolled_back)
                if not scope.is_rolled_back:
                    self._check_open()
                    await self._io.drive(savepoints.release(name))
                elif not self._io.is_child() and not self.is_over:
                    await self._io.drive(savepoints.rollback_to(name))

    @tracked("tx")
    async def fence(self, branch: str, lock: AsyncLock | None = None) -> None:
        """See Transaction.fence."""
        await self._io.drive(self._fence(branch, lock))

    async def enlist_session(self, session: AsyncDriverSession) -> None:
        """See Transaction.enlist_session."""
        self._check_enlistment(session.connection, session.branch)
        await self._io.drive(self._enlist(session))

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None = None, *_: object) -> None:
        self._leave()
        if kind is not None and self._io.is_child():
            return
        await self._io.drive(self._ending(kind is None, error))


class _Write:
    """Writes a task or message when it is awaited. If the program forgets that, the commit writes it."""

    def __init__(self, write: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._write = write

    def __await__(self) -> Generator[Any, None, None]:
        return self._write().__await__()
