"""Django: ``atomic`` for two or more databases, instead of ``django.db.transaction.atomic``.

    from raftcoord.integrations.django import atomic

    with atomic(client, {"default": "ledger", "orders_db": "orders"}):
        Account.objects.filter(name="alice").update(amount=F("amount") - 10)
        Order.objects.using("orders_db").create(customer="alice")

Django tracks the state of each connection: autocommit, the nesting of atomic blocks, and the hooks that run on commit. This
block sets that state as Django's own outermost block does. So an inner ``transaction.atomic()`` is a savepoint, ``on_commit``
waits, and ``needs_rollback`` is respected. Only the final commit or rollback is different: ``client.transaction()`` does it on
the driver's connection.

Django's connections belong to a thread. All asynchronous queries of a request run in the same thread, and so do the start and
end of the block. So queries of other tasks become part of the block, too, and the program is warned.

After the block each connection is in autocommit as before, or closed, and then Django opens a new one. on_commit hooks run
only after the transaction is committed. If a hook fails, the error does not suggest that the transaction was aborted.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, NoReturn, ParamSpec, TypeVar

from asgiref.sync import iscoroutinefunction, sync_to_async
from django.db import DatabaseError, InterfaceError, connections, transaction
from django.db.transaction import TransactionManagementError

from raftcoord.client.synchronous import Client
from raftcoord.client.transaction import Transaction
from raftcoord.databases import drivers, registry
from raftcoord.databases.failures import cannot_connect, unavailable
from raftcoord.errors import Aborted, LocalProtocolError
from raftcoord.integrations.http import NOT_COMMITTED, after_commit
from raftcoord.types import Payload, TxId, checked_branch

if TYPE_CHECKING:
    from raftcoord.client.locking import Lock

_P = ParamSpec("_P")
_T = TypeVar("_T")

_of_task: Final[ContextVar[tuple[atomic, ...]]] = ContextVar("raftcoord_django_blocks", default=())
"""The asynchronous blocks in which the current task is, or was started."""


class atomic:
    """A block, or a decorator for views, that commits the databases of several aliases in one transaction.

    It also works with ``async with`` and asynchronous views, for Django's asynchronous queries.

    ``client``: a Client, or a function that returns one. Decorators run before a server forks, and a client does not survive a
    fork, so use a function there. ``branches``: alias in DATABASES -> resource in cluster.yaml. ``timeout``: seconds until the
    decision.

    ``with`` returns the Transaction. If the block ends without an exception, everything is committed. Otherwise it raises
    Aborted (nothing was committed) or InDoubt (``resolve`` its txid). It raises LocalProtocolError, and changes nothing, if
    one of the connections is already in a transaction, because of ATOMIC_REQUESTS or an outer atomic block. A TestCase rolls
    everything back, so there the block is a savepoint in each database and needs no cluster (see Rehearsal).
    """

    _from_testcase = False
    """Django reads this from the outermost block, to refuse ``durable=True`` inside."""

    def __init__(
        self, client: Client | Callable[[], Client], branches: Mapping[str, str], *, timeout: float = 10.0
    ) -> None:
        self._client = client
        self._branches = dict(branches)
        self._timeout = timeout
        self._transaction: Transaction | None = None
        self._rehearsal: Rehearsal | None = None
        self._held: list[_BlockConnection] = []

    def __call__(self, view: Callable[_P, _T]) -> Callable[_P, _T]:
        """Run each call of the view in its own block, which is committed before the response is sent."""
        if iscoroutinefunction(view):
            return self._around(view)

        @functools.wraps(view)
        def within(*args: _P.args, **kwargs: _P.kwargs) -> _T:
            with atomic(self._client, self._branches, timeout=self._timeout):
                response = view(*args, **kwargs)
                if inspect.iscoroutine(response):  # from the dispatch() of a class with asynchronous handlers
                    response.close()
                    raise _asynchronous(view)
                return response

        return within

    def _around(self, view: Callable[_P, Any]) -> Callable[_P, Any]:
        @functools.wraps(view)
        async def within(*args: _P.args, **kwargs: _P.kwargs) -> Any:
            async with atomic(self._client, self._branches, timeout=self._timeout):
                return await view(*args, **kwargs)

        return within

    async def __aenter__(self) -> Transaction | Rehearsal:
        try:
            tx = await in_thread(self.__enter__)
        except asyncio.CancelledError:
            if self._transaction is not None or self._rehearsal is not None:
                await in_thread(self.__exit__, asyncio.CancelledError)
            raise
        _of_task.set((*_of_task.get(), self))
        for held in self._held:
            held.wrapper.execute_wrappers.append(self._execute)
        return tx

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None = None, *_: object) -> None:
        _of_task.set(tuple(block for block in _of_task.get() if block is not self))
        for held in self._held:
            held.wrapper.execute_wrappers.remove(self._execute)
        await in_thread(self.__exit__, kind, error)

    def _execute(self, execute: Callable[..., _T], *statement: Any) -> _T:
        """Execute a statement on a connection of the block, and warn if another task has sent it."""
        if self not in _of_task.get():
            warnings.warn(
                "a query of another task became part of an `async with atomic(...)` block, and would be rolled back with it: "
                "Django has one connection for both. Await that task before or after the block, or start it inside",
                RuntimeWarning,
                stacklevel=2,
            )
        return execute(*statement)

    def __enter__(self) -> Transaction | Rehearsal:
        if self._transaction is not None or self._rehearsal is not None:
            raise LocalProtocolError("a block is entered once; write atomic(...) again")
        if Rehearsal.is_on(self._branches):
            self._rehearsal = Rehearsal(self._branches)
            return self._rehearsal
        found = [_BlockConnection(connections[alias], branch) for alias, branch in self._branches.items()]
        for held in found:
            held.check_fit()
        client = self._client if isinstance(self._client, Client) else self._client()
        self._transaction = tx = client.transaction(timeout=self._timeout).__enter__()
        tx.savepoint = functools.partial(self._savepoint, tx.savepoint)  # type: ignore[method-assign]
        tx.call = functools.partial(self._call, tx.call)  # type: ignore[method-assign]
        try:
            for held in found:
                self._held.append(held)
                held.take(tx, self)
        except BaseException as error:
            lost = self.lost(error)
            self._end(tx, type(error))
            if lost is not None:
                raise lost from error
            raise
        return tx

    @contextlib.contextmanager
    def _savepoint(self, in_each: Callable[[], AbstractContextManager[None]]) -> Iterator[None]:
        """Transaction.savepoint, which also restores Django's state.

        A failed statement inside does not break the block, and hooks from inside do not run.
        """
        before = [(held.wrapper, held.wrapper.needs_rollback, len(held.wrapper.run_on_commit)) for held in self._held]
        try:
            with in_each():
                yield
        except BaseException:
            for wrapper, is_broken, hooks in before:
                wrapper.needs_rollback = is_broken
                del wrapper.run_on_commit[hooks:]
            raise

    def _call(
        self, call: Callable[..., Payload], participant: str, payload: Payload, timeout: float | None = None
    ) -> Payload:
        """Transaction.call. It is refused inside one of Django's savepoints, which cannot undo it."""
        if any(savepoint is not None for held in self._held for savepoint in held.wrapper.savepoint_ids):
            raise LocalProtocolError(
                f"participant {str(participant)[:60]!r} was not called: its work would stay if the savepoint is undone; call it "
                "outside of the inner atomic(), or use tx.savepoint() instead"
            )
        return call(participant, payload, timeout)

    def lost(self, error: BaseException | None) -> Exception | None:
        """``error`` as Unavailable, if it is Django's and a connection of this block is lost, which has ended the transaction.

        Otherwise None.
        """
        if not isinstance(error, DatabaseError | InterfaceError):
            return None
        return unavailable(error) if any(held.is_closed() for held in self._held) else None

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None = None, *_: object) -> None:
        if self._rehearsal is not None:
            self._rehearsal.end(kind)
            return
        tx = self._transaction
        assert tx is not None
        if kind is None:
            for held in self._held:
                if reason := held.why_not(self):
                    self._end(tx, Aborted)
                    raise tx.aborted(reason, held.branch) from held.wrapper.rollback_exc
        lost = self.lost(error)
        hooks = self._end(tx, kind)
        if lost is not None:
            raise lost from error
        if kind is None:
            try:
                _run(hooks)
            except NOT_COMMITTED as error:
                raise after_commit(error) from error

    def _end(self, tx: Transaction, kind: type[BaseException] | None) -> list[tuple[Any, list[Any]]]:
        """End the transaction and release the connections. Returns the on_commit hooks of each connection."""
        failed: BaseException | None = None
        try:
            tx.__exit__(kind)
        except BaseException as error:
            failed = error
        for held in self._held:
            while not held.is_free:
                try:
                    held.let_go()
                except BaseException as interruption:  # such as Ctrl-C: it is raised after all connections are released
                    held.is_free = isinstance(interruption, Exception)
                    if failed is None or isinstance(failed, Exception):
                        interruption.add_note(f"before: {failed or 'the transaction had ended without an error'}")
                        failed = interruption
        if failed is not None:
            raise failed
        return [(held.wrapper, held.hooks) for held in self._held]


class _BlockConnection:
    """One alias in the block.

    ``wrapper``: Django's connection object. ``raw``: the driver's connection below it, once enlisted.
    """

    def __init__(self, wrapper: Any, branch: str) -> None:
        self.wrapper = wrapper
        self.branch = checked_branch(branch)
        self.raw: Any = None
        self.hooks: list[Any] = []
        self.is_free = False

    def check_fit(self) -> None:
        """Raise LocalProtocolError if the block cannot start on this connection."""
        what = f"alias {self.wrapper.alias!r} (branch {self.branch!r})"
        vendors = [database.django for database in registry.DATABASES if database.django]
        if self.wrapper.vendor not in vendors:
            raise LocalProtocolError(
                f"{what}: Django's backend {self.wrapper.vendor} is not supported here; {', '.join(vendors)} are"
            )
        if getattr(getattr(self.wrapper, "pool", None), "close_returns", False):
            raise LocalProtocolError(
                f"{what}: its pool has close_returns, so a connection in doubt cannot be closed; set it to False in OPTIONS. "
                "Nothing was changed"
            )
        if self.wrapper.in_atomic_block:
            raise LocalProtocolError(
                f"{what} is already in a transaction of Django, which cannot become part of this one. If it is "
                "ATOMIC_REQUESTS, mark the view with @transaction.non_atomic_requests; if it is an atomic() block, leave it "
                "first; if it is a TestCase, list all aliases in its databases. Nothing was changed"
            )
        self._connect()
        if not self.wrapper.get_autocommit():
            raise LocalProtocolError(
                f"{what} is not in autocommit, as the program or its AUTOCOMMIT has set; this block switches it by itself. "
                "Nothing was changed"
            )

    def _connect(self) -> None:
        """Raise Unavailable if the database cannot be reached. The error is also an instance of Django's own."""
        try:
            self.wrapper.ensure_connection()
        except Exception as error:
            if cannot_connect(error):
                raise unavailable(error) from error
            raise

    def take(self, tx: Transaction, block: atomic) -> None:
        """Start the branch, and set Django's state as an outermost atomic block does."""
        wrapper = self.wrapper
        wrapper.set_autocommit(False)
        self.raw = wrapper.connection
        given = tx.enlist(self.raw, self.branch)
        if given is not self.raw:  # SQLite: a recorder of the program's changes
            from raftcoord.integrations.django_sqlite import Recorded

            wrapper.connection = Recorded(given)
        wrapper.commit_on_exit = True
        wrapper.needs_rollback = False
        wrapper.rollback_exc = None
        wrapper.in_atomic_block = True
        wrapper.atomic_blocks.append(block)
        wrapper.close = self._refuse_to_close

    def _refuse_to_close(self) -> None:
        """A pool would give the connection, with its open branch, to another request."""
        self.wrapper.needs_rollback = True
        raise TransactionManagementError(
            f"the connection of alias {self.wrapper.alias!r} is in a transaction of raftcoord, which ends with its block"
        )

    def why_not(self, block: atomic) -> str:
        """The reason why the block cannot be committed, or ""."""
        if self.wrapper.needs_rollback:
            return (
                "a statement failed and its error was swallowed, or set_rollback(True) was called; let the error leave the "
                "block, or put the statement into an inner transaction.atomic(), which is a savepoint"
            )
        if self.wrapper.atomic_blocks != [block]:
            return "an inner atomic() block is still open"
        return ""

    def is_closed(self) -> bool:
        """Whether the connection is closed or lost.

        It counts as closed before it is enlisted, because then it is released only after a failure.
        """
        return self.raw is None or drivers.session(self.raw, self.branch).is_closed()

    def let_go(self) -> None:
        """Set Django's state as at the end of an outermost block. It does not fail; if it is interrupted, it is called again."""
        wrapper = self.wrapper
        self.hooks = self.hooks or wrapper.run_on_commit
        wrapper.run_on_commit = []
        wrapper.__dict__.pop("close", None)
        wrapper.in_atomic_block = False
        wrapper.needs_rollback = False
        wrapper.savepoint_ids = []
        wrapper.atomic_blocks = []
        if self.raw is not None:
            wrapper.connection = self.raw
        if self.is_closed():
            self._drop()
        else:
            try:
                wrapper.set_autocommit(True)
            except Exception:
                self._drop()
        self.is_free = True

    def _drop(self) -> None:
        """Close the connection. Django opens a new one at the next use."""
        with contextlib.suppress(Exception):
            self.wrapper.close()


def _asynchronous(view: Any) -> LocalProtocolError:
    """The view would run after the end of the block."""
    return LocalProtocolError(
        f"{view.__qualname__} has returned a coroutine, but is not marked as asynchronous; decorate what as_view() returns"
    )


async def in_thread(act: Callable[..., _T], *arguments: Any) -> _T:
    """Run ``act`` in the thread of the request's asynchronous queries. A cancellation waits until it has finished."""
    acting = asyncio.ensure_future(sync_to_async(act, thread_sensitive=True)(*arguments))
    try:
        await asyncio.wait((acting,))  # not shield, which logs a later error in Python 3.14
    except asyncio.CancelledError:
        await asyncio.wait((acting,))
        _ = acting.cancelled() or acting.exception()  # read it, or asyncio logs a warning
        raise
    return acting.result()


def _run(hooks: list[tuple[Any, list[Any]]]) -> None:
    """Run the hooks as Django does: for each connection in order, until the first one fails."""
    with contextlib.ExitStack() as stack:
        for wrapper, waiting in reversed(hooks):
            stack.callback(_run_those_of, wrapper, waiting)


def _run_those_of(wrapper: Any, waiting: list[Any]) -> None:
    # Set it only now: a hook of another connection may have used this connection, which clears the list.
    wrapper.run_on_commit = waiting
    wrapper.run_and_clear_commit_hooks()


class Rehearsal:
    """Replaces the Transaction in such a block. ``txid``: a new one, which is recorded nowhere. ``outcome``: None."""

    outcome = None

    def __init__(self, branches: Mapping[str, str]) -> None:
        self.txid = TxId.new()
        self._branches = {alias: checked_branch(name) for alias, name in branches.items()}
        self._savepoints = contextlib.ExitStack()
        self._savepoints.enter_context(self.savepoint())

    @staticmethod
    def is_on(branches: Mapping[str, str]) -> bool:
        """Whether all these aliases are in transactions that only a TestCase has started."""
        return bool(branches) and all(
            connections[alias].in_atomic_block
            and all(block._from_testcase for block in connections[alias].atomic_blocks)
            for alias in branches
        )

    @contextlib.contextmanager
    def savepoint(self) -> Iterator[None]:
        """See Transaction.savepoint."""
        with contextlib.ExitStack() as stack:
            for alias in self._branches:
                stack.enter_context(transaction.atomic(using=alias))
            yield

    def fence(self, branch: str, lock: Lock) -> None:
        """See Transaction.fence. It only checks the lock, because the changes are rolled back anyway."""
        lock.check()

    def call(self, participant: str, payload: object, timeout: float | None = None) -> NoReturn:
        """Raises LocalProtocolError, because a participant cannot take part in a transaction that is never committed."""
        raise LocalProtocolError(
            f"participant {participant!r} cannot be called in a TestCase, which rolls everything back; use a TransactionTestCase"
        )

    def end(self, kind: type[BaseException] | None) -> None:
        """Leave the savepoints. Raises Aborted where a real block would because of failed statements."""
        refused = next((name for alias, name in self._branches.items() if connections[alias].needs_rollback), None)
        error: Exception | None = None
        if kind is not None:
            error = RuntimeError("the block was left with an exception")  # Django only checks whether there is one
        elif refused is not None:
            reason = "a statement failed and its error was swallowed, or set_rollback(True) was called"
            error = Aborted(self.txid, reason, refused)
        self._savepoints.__exit__(None if error is None else type(error), error, None)
        if isinstance(error, Aborted):
            raise error
