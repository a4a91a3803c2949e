"""Keeps the decorators above ``@atomic`` in the transaction of ATOMIC_REQUESTS.

A decorated view function is exempt from Django's request transaction, which cannot be retried or ended early. Where the
view can continue a transaction, this module opens one instead:

    the decorators have                     the view
    only read                               gets a new transaction
    written, locked or changed a setting    continues theirs in a savepoint, and commits both when it returns

A view with a key, ``join`` or rules for its response rolls back the whole transaction and still responds. That would
lose a write such as a count of failed requests, so it continues the transaction only to keep a local setting or lock.

The transaction commits early before anything that cannot run inside it, and the decorators continue in autocommit.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Final

from asgiref.sync import iscoroutinefunction
from django.db import DatabaseError, Error, connections

from raftcoord._frameworks.http import after_commit
from raftcoord._internal.log_once import warn_once
from raftcoord._internal.user_code import name_of
from raftcoord.client.txn.integration import Integration
from raftcoord.client.txn.retry import finalize_result
from raftcoord.client.txn.transaction import Transaction
from raftcoord.databases.failures import as_unavailable, transient_cause
from raftcoord.django import conf, effects, handover, placement, private
from raftcoord.django.block import Block
from raftcoord.django.connections import NEEDS_ROLLBACK_MESSAGE, patch_methods
from raftcoord.errors import Aborted, LocalProtocolError, RaftcoordError

_log: Final = logging.getLogger("raftcoord.http")

_REPEATED_MESSAGE: Final = (
    "the view was not called again, because the work of the decorators above @atomic was rolled back; put them below "
    "@atomic"
)


class Exemption(set[str]):
    """The aliases for which Django opens no transaction. ``functools.wraps`` passes it to the outer decorators."""

    def __init__(
        self, declared: set[str], own: set[str], view: Any, decorator: object, *, needs_new_transaction: bool
    ) -> None:
        super().__init__(declared | own)
        self.own, self.view, self.decorator = set(own), view, decorator
        self.needs_new_transaction = needs_new_transaction

    def add(self, alias: str) -> None:
        """Record a ``non_atomic_requests`` above the decorator."""
        super().add(alias)
        self.own.discard(alias)


@functools.cache
def wrap_views() -> None:
    private.intercept_views(_wrap_view)


def _wrap_view(view: Any) -> Any:
    """Wrap ``view`` in an OuterTransaction if it has decorators above ``@atomic``. Otherwise return it unchanged."""
    exemption = private.get_exemption(view)
    if not isinstance(exemption, Exemption) or exemption.view is view or iscoroutinefunction(view):
        return view
    aliases = [alias for alias in connections if alias in exemption.own and _has_atomic_requests(alias)]
    if not aliases:
        return view

    @functools.wraps(view)
    def run(request: Any, /, *args: Any, **kwargs: Any) -> Any:
        with OuterTransaction(exemption, aliases).open():
            return view(request, *args, **kwargs)

    return run


def _has_atomic_requests(alias: str) -> bool:
    return bool(connections.settings[alias]["ATOMIC_REQUESTS"])


def _can_continue(alias: str) -> bool:
    # Above READ COMMITTED, a conflict needs a new transaction, and a decorator's query would take the view's snapshot.
    level = connections.settings[alias]["OPTIONS"].get("isolation_level")
    is_default = level is None or getattr(level, "name", "") == "READ_COMMITTED"
    return is_default and handover.can_join(alias) and not placement.is_in_transaction(alias)


class OuterTransaction:
    """The transaction of one request, while the decorators above ``@atomic`` run."""

    def __init__(self, exemption: Exemption, aliases: Collection[str]) -> None:
        self._exemption, self._aliases = exemption, aliases
        self._atomics: dict[str, Any] = {}
        self._stack = ExitStack()
        """Ends the transaction."""
        self._block: Block | None = None
        """The block that has continued the transaction. It stays open if the view fails."""
        self._statements: list[str] = []
        """The decorators' statements, except plain queries."""
        self._has_local_state = False
        self._has_written = False
        self._has_lost_writes = False
        """Whether the decorators' writes were rolled back. Their later writes may reverse those, so cannot commit."""
        self._is_paused = False
        self._failure: tuple[Exception, list[str]] | None = None
        """The error that has rolled back the decorators' work, and the statements of that work."""

    @contextmanager
    def open(self) -> Iterator[None]:
        with ExitStack() as stack:
            stack.enter_context(patch_methods(connections["default"], **{handover.OUTER_ATTRIBUTE: lambda: self}))
            for alias in self._aliases:
                connections[alias].execute_wrappers.append(self._execute)
                stack.callback(connections[alias].execute_wrappers.remove, self._execute)
            stack.push(lambda _, error, __: self._end(error))
            is_fit = _has_atomic_requests(conf.load().home) and all(map(_can_continue, self._aliases))
            if is_fit and not self._exemption.needs_new_transaction:
                self._begin()
            yield
            if self._has_lost_writes and self._has_written:
                self._warn("were rolled back with the view, including their later writes")
            if not self._has_written:
                with suppress(Aborted):  # the view has failed, and there is nothing else to commit
                    self._end()

    def _begin(self) -> None:
        atomics = {alias: private.YieldingAtomic(alias, self.end_early) for alias in self._aliases}
        with suppress(Error), ExitStack() as stack:  # the view reports an outage in its own way
            for atomic in atomics.values():
                stack.enter_context(atomic)
            self._atomics, self._stack = atomics, stack.pop_all()

    def _end(self, error: BaseException | None = None) -> None:
        if error is None and self._has_lost_writes and self._failure is not None:
            error = self._failure[0]
        self._atomics, self._block, self._statements = {}, None, []
        self._has_local_state = self._has_written = False
        self._stack.__exit__(None if error is None else type(error), error, None)

    def _is_innermost(self) -> bool:
        """Return whether the transaction is open, with no block inside it."""
        return bool(self._atomics) and not any(len(placement.get_open_atomics(alias)) > 1 for alias in self._atomics)

    def end_early(self) -> bool:
        """Commit the decorators' work, unless an inner block is open. Return whether the transaction has ended."""
        if self._is_paused or not self._is_innermost():
            return False
        if self._statements and not self._has_lost_writes:
            self._warn("commit separately: their writes remain if the view fails, and their local settings end")
        self._end()
        return True

    def _warn(self, what: str) -> None:
        warn_once(
            _log,
            f"despite ATOMIC_REQUESTS, the decorators above @atomic on {name_of(self._exemption.view)} {what}. Put "
            "them below @atomic to include them in its transaction, or add transaction.non_atomic_requests",
        )

    @contextmanager
    def _pause(self) -> Iterator[None]:
        before = self._is_paused
        try:
            self._is_paused = True
            yield
        finally:
            self._is_paused = before

    def _execute(self, execute: Callable[..., Any], sql: object, params: Any, many: bool, context: Any) -> Any:
        """Execute a statement, and record it if it is a decorator's."""
        if self._is_paused:
            return execute(sql, params, many, context)
        wrapper, text = context["connection"], str(sql)
        if effects.prevents_prepare(text) and not self._has_local_state:
            self.end_early()
        is_local = effects.sets_local_state(text) or (effects.locks_rows(text) and self._is_innermost())
        if not self._atomics:
            if is_local and not placement.is_in_transaction(wrapper.alias):
                self._warn("run outside the view's transaction, so a local setting or lock has no effect")
            return execute(sql, params, many, context)
        self._has_local_state |= is_local
        if not is_local and effects.is_query(text):
            return execute(sql, params, many, context)
        if self._has_local_state or self._block is not None or not self._is_innermost():
            result = execute(sql, params, many, context)
        else:
            with self._allow_caught_error(wrapper):
                result = execute(sql, params, many, context)
        self._statements.append(text)
        self._has_written |= not is_local
        return result

    @contextmanager
    def _allow_caught_error(self, wrapper: Any) -> Iterator[None]:
        """End the transaction if a write fails, so that a decorator can catch the error and continue."""

        def send(sql: str) -> None:  # on the driver's connection, so that assertNumQueries does not count it
            with wrapper.wrap_database_errors, wrapper.connection.cursor() as cursor:
                cursor.execute(sql)

        send("SAVEPOINT raftcoord_outer")
        try:
            yield
        except DatabaseError:
            with suppress(Error):
                send("ROLLBACK TO SAVEPOINT raftcoord_outer")
            self.end_early()
            raise
        send("RELEASE SAVEPOINT raftcoord_outer")

    def is_for(self, decorator: object) -> bool:
        """Return whether ``decorator`` is the view's ``atomic``, and the view is not running yet."""
        return not self._is_paused and self._exemption.decorator is decorator

    def call_view(
        self, run: Callable[[], Any], view: Callable[[], Any], new_block: Callable[[], Block], *, is_plain: bool
    ) -> Any:
        """Call the view, and end the transaction if it succeeds.

        ``run`` calls it with all of its options, in its own block. ``view`` calls only the function, which is enough
        if ``is_plain`` is set.
        """
        if self._failure is not None:
            if self._statements != self._failure[1] or not self._atomics:
                raise self._failure[0]  # a retry must not commit without the work that was rolled back
            self._failure, self._has_lost_writes = None, False
        if not self._has_local_state and (not is_plain or self._block is not None or not self._has_work()):
            self.end_early()
        with self._pause():
            if not self._is_innermost():
                return run()
            if is_plain:
                return self._call_in_savepoint(view, new_block)
            with self._restart_on_error():
                result = run()
            if any(each.was_rolled_back for each in self._atomics.values()):
                self._restart(LocalProtocolError(_REPEATED_MESSAGE), self._statements, has_written=self._has_written)
            else:
                self._end()
            return result

    @property
    def aliases(self) -> Collection[str]:
        """The aliases on which the transaction is open."""
        return self._atomics.keys()

    def _has_work(self) -> bool:
        return any(handover.has_work(connections[alias], atomic) for alias, atomic in self._atomics.items())

    def _call_in_savepoint(self, view: Callable[[], Any], new_block: Callable[[], Block]) -> Any:
        if (block := self._block) is None:
            with self._restart_on_error(), handover.offer(self._atomics):
                self._stack.pop_all()
                self._stack.enter_context(block := new_block())
                self._block = block
        marked: dict[str, bool] = {}

        def set_rollback(wrapper: Any, original: Callable[[bool], None], depth: int, rollback: bool) -> None:
            original(rollback)
            if len(wrapper.atomic_blocks) == depth:
                marked[wrapper.alias] = rollback

        wrappers, inner = [connections[alias] for alias in block._branches], new_block()
        inner._wants_savepoint = True
        with _convert_temporary_errors(block), inner as tx, ExitStack() as patches:
            for each in wrappers:
                recording = functools.partial(set_rollback, each, each.set_rollback, len(each.atomic_blocks))
                patches.enter_context(patch_methods(each, set_rollback=recording))
            result = view()
            broken = [each.alias for each in wrappers if each.needs_rollback]
            if broken and not any(marked.values()):
                raise tx.aborted(NEEDS_ROLLBACK_MESSAGE, block._branches[broken[0]])
        if not broken:
            with self._restart_on_error(tx):
                if isinstance(tx, Transaction):
                    finalize_result(tx, result)
                self._end()
            block._warn_if_steps_committed(getattr(result, "status_code", None))
        return result

    @contextmanager
    def _restart_on_error(self, tx: object = None) -> Iterator[None]:
        """Record an error that ends the whole transaction, and not only the view's savepoint."""
        statements, has_written = self._statements, self._has_written
        try:
            yield
        except Exception as error:
            if isinstance(tx, Transaction) and Integration(tx).has_committed:
                raise after_commit(error) from error
            self._restart(error, statements, has_written=has_written)
            raise

    def _restart(self, error: Exception, statements: list[str], *, has_written: bool) -> None:
        """Open a new transaction for the rest of the request, after ``statements`` were rolled back."""
        self._failure, self._has_lost_writes = (error, statements), has_written
        try:
            self._end(error)
        finally:
            self._begin()


@contextmanager
def _convert_temporary_errors(block: Block) -> Iterator[None]:
    """Raise a conflict or a lost connection as Unavailable, as an outermost block does."""
    try:
        yield
    except Error as error:
        cause = error.__cause__
        if not isinstance(error, RaftcoordError) and cause and (transient_cause(cause) or block.lost(error)):
            raise as_unavailable(error) from cause
        raise
