"""``atomic``: the block of block.py with the app's client, an idempotency key and attempts.

An asynchronous function is wrapped as Django wraps it in a synchronous middleware: the transaction stays in the thread
of the request's queries, and the function runs in the event loop.
"""

from __future__ import annotations

import asyncio
import functools
import itertools
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack, suppress
from typing import Any, Final, ParamSpec, TypeVar, cast

from asgiref.sync import async_to_sync, iscoroutinefunction, sync_to_async
from django.db import DatabaseError, connections

from raftcoord._internal.user_code import await_result, call_blocking, name_of
from raftcoord.api import fields
from raftcoord.client.txn.request import KeyOptions, Request, function_key
from raftcoord.django import block as integration
from raftcoord.django import conf, rehearsal, runtime, views
from raftcoord.django.current import CurrentTransaction, tx
from raftcoord.errors import ConfigError, LocalProtocolError, Unavailable
from raftcoord.integrations.common import run_in_blocks

_P = ParamSpec("_P")
_T = TypeVar("_T")

DECORATED: Final[set[tuple[str, ...]]] = set()
"""The aliases of all decorators, for the system check."""


class atomic:
    """One transaction over the databases ``aliases``, by default all: a decorator, ``with`` or ``async with``.

    Inside another such block it is a savepoint. ``timeout`` and ``wait``: see Client.transaction. The other options
    need the decorator:

    ``key``: the header with the idempotency key, or a function that computes the key from the arguments. The work is
    committed once, and a repeat gets the stored result. ``scope``: a function of the arguments that returns the user's
    id; for a view the default is ``request.user.pk``. ``attempts``: as in Client.run.

    With ``key``, a view is rolled back if it returns a status of 400 or more, and Refused and raftcoord's own errors
    become JSON responses.
    """

    def __init__(
        self,
        *aliases: str,
        key: str | Callable[..., object] | None = None,
        scope: Callable[..., object] | None = None,
        attempts: int = 1,
        timeout: float = 10.0,
        wait: str = fields.DECIDED,
    ) -> None:
        if not all(isinstance(alias, str) for alias in aliases):
            raise LocalProtocolError(
                'atomic takes aliases of DATABASES: write @atomic() or @atomic("default", "stock")'
            )
        if not (key is None or isinstance(key, str) or callable(key)):
            raise LocalProtocolError("key must be the name of a header, or a function that returns the key")
        if scope is not None and (key is None or not callable(scope)):
            raise LocalProtocolError("scope needs key=..., and must be a function that returns the user's id")
        self._aliases = aliases
        self._key = key
        self._scope = scope
        self._attempts = attempts
        self._timeout = fields.seconds(timeout)
        self._wait = fields.WAIT.give(wait)
        self._entered: Any = None

    def _block(self, request: Request | None = None) -> integration.atomic:
        branches = conf.load().branches(self._aliases)
        block = integration.atomic(runtime.client, branches, timeout=self._timeout, wait=self._wait)
        block._request = request
        return block

    def _check_block(self) -> None:
        if self._key is not None or self._attempts != 1:
            raise LocalProtocolError("a `with` block cannot be skipped or repeated; for key or attempts, use @atomic")
        if self._entered is not None:
            raise LocalProtocolError("a block is entered once; write atomic(...) again")

    def _check_nesting(self) -> bool:
        """Whether the caller is inside a block. Raises LocalProtocolError if this one cannot be a part of it."""
        if not integration.open_transactions():
            return False
        if not any(connections[alias].in_atomic_block for alias in conf.load().branches(self._aliases)):
            raise LocalProtocolError(
                f"this block over {', '.join(self._aliases)} is inside a block over other databases; add its aliases "
                "to the outer block. Nothing was changed"
            )
        return True

    def __enter__(self) -> CurrentTransaction:
        self._check_block()
        self._check_nesting()
        with ExitStack() as stack:
            stack.enter_context(runtime.awaiting_like_django())
            stack.enter_context(self._block())
            self._entered = stack.pop_all()
        return tx

    def __exit__(self, *error: Any) -> None:
        self._entered.__exit__(*error)

    async def __aenter__(self) -> CurrentTransaction:
        self._check_block()
        await integration.in_thread(self._check_nesting)
        async with AsyncExitStack() as stack:
            stack.enter_context(runtime.awaiting_like_django())
            await stack.enter_async_context(self._block())
            self._entered = stack.pop_all()
        return tx

    async def __aexit__(self, *error: Any) -> None:
        await self._entered.__aexit__(*error)

    def __call__(self, function: Callable[_P, _T]) -> Callable[_P, _T]:
        """Run each call of ``function`` in a transaction."""
        if isinstance(function, type):
            raise LocalProtocolError(f"@atomic cannot decorate the class {function.__name__}; decorate its method post")
        DECORATED.add(self._aliases)
        name = f"{function.__module__}.{name_of(function)}"

        def plain(*args: Any, **kwargs: Any) -> Any:
            calling = functools.wraps(function)(lambda: function(*args, **kwargs))
            work = functools.partial(call_blocking, calling, advice="decorate the `async def` function itself")
            return self._call(function, work, args, kwargs)

        async def asynchronous(*args: Any, **kwargs: Any) -> Any:
            is_left, outer = False, integration.entered.get()

            async def work() -> Any:
                if is_left:  # it was cancelled while the transaction began, which does not stop the thread
                    raise asyncio.CancelledError
                try:
                    return await self._in_time(name, await_result(function, *args, **kwargs))
                finally:  # now, because the thread first runs what other tasks have queued
                    if (own := integration.entered.get()) is not None and own is not outer:
                        own._operations.close()

            try:
                return await sync_to_async(self._call)(function, lambda: async_to_sync(work)(), args, kwargs)
            finally:
                is_left = True

        wrapper: Any = functools.wraps(function)(asynchronous if iscoroutinefunction(function) else plain)
        # For these aliases, this transaction replaces that of ATOMIC_REQUESTS.
        exempt = set(getattr(function, "_non_atomic_requests", ()))
        with suppress(ConfigError):  # the system check reports it, and so does each call
            wrapper._raftcoord_aliases = set(self._aliases or conf.load().resources) - exempt
            wrapper._non_atomic_requests = exempt | wrapper._raftcoord_aliases
        return cast("Callable[_P, _T]", wrapper)

    async def _in_time(self, name: str, work: Awaitable[_T]) -> _T:
        try:
            async with asyncio.timeout(self._timeout) as limit:
                return await work
        except TimeoutError:
            if not limit.expired():
                raise
        raise Unavailable(
            f"{name} was cancelled at its timeout of {self._timeout:g} s, and nothing was committed. If it awaited a "
            "task from outside, that task's queries were waiting for this transaction"
        )

    def _call(
        self, function: Callable[..., Any], calling: Callable[[], Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        attempts = itertools.count()

        def work() -> Any:
            if next(attempts):
                views.rewind_uploads(views.request_among(args))
            return calling()

        with runtime.awaiting_like_django():
            return self._run(work, KeyOptions()) if self._key is None else self._with_key(function, work, args, kwargs)

    def _with_key(
        self, function: Callable[..., Any], work: Callable[[], Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        assert self._key is not None
        key = self._key if isinstance(self._key, str) else functools.partial(self._key, *args, **kwargs)
        scope = self._scope and functools.partial(self._scope, *args, **kwargs)
        if (request := views.request_among(args)) is not None:
            return views.respond(request, work, key, scope, functools.partial(self._run, is_http=True))
        if isinstance(key, str):
            raise LocalProtocolError(
                f"key={key!r} names a header, but {name_of(function)} is not a view; pass a function, such as "
                "key=lambda order: order.id"
            )
        return self._run(work, function_key(function, key(), scope))

    def _run(self, work: Callable[[], Any], options: KeyOptions, *, is_http: bool = False) -> Any:
        is_nested, branches = self._check_nesting(), conf.load().branches(self._aliases)
        if is_nested and options.key is not None:
            raise LocalProtocolError(
                "a function with a key was called inside another atomic block; give the key to the outermost one. "
                "Nothing was changed"
            )
        if is_nested or rehearsal.Rehearsal.is_on(branches):
            if options.key is not None:
                return rehearsal.run_once(next(iter(branches)), options, self._block(), work)
            with self._block():
                return work()
        services = runtime.client()._services()
        request = Request(services, *options, is_http=is_http)
        block: Callable[[], Any] = functools.partial(self._block, request)
        return run_in_blocks(request, block, work, self._attempts, DatabaseError)
