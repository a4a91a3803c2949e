"""A replacement for ``django.db.transaction.atomic`` that spans several databases.

    from raftcoord.integrations.django import atomic

    with atomic(client, {"default": "billing", "orders_db": "orders"}):
        Account.objects.filter(name="alice").update(amount=F("amount") - 10)
        Order.objects.using("orders_db").create(customer="alice")

This form takes a client that the application manages. New code should use the app raftcoord.django instead.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, ParamSpec, TypeVar, cast

from asgiref.sync import iscoroutinefunction

from raftcoord._frameworks.idempotency import ErrorResponse
from raftcoord._internal.user_code import await_result, call_blocking
from raftcoord.api import fields
from raftcoord.client.synchronous import Client
from raftcoord.django.block import DEFAULT_TIMEOUT_S, Block, in_thread
from raftcoord.django.rehearsal import Rehearsal

__all__ = ["Rehearsal", "atomic", "in_thread"]

_P = ParamSpec("_P")
_T = TypeVar("_T")


class atomic(Block):
    """Commit several of Django's databases in one transaction, with a client that the application manages.

    Use it as a decorator, or in a ``with`` or ``async with`` statement, which returns the Transaction. The transaction
    commits if the block ends without an exception.

    Inside another such block, or under AtomicRequests, it creates a savepoint and returns the same Transaction. The
    outer block must include all of its aliases, and the outer ``timeout`` and ``wait`` apply. In a TestCase, it creates
    a savepoint in each database and needs no cluster (see Rehearsal).

    Args:
        client: A Client, or a function that returns one. Pass a function if the server forks after it has imported
            your code, because a client cannot be used after a fork.
        branches: Maps each alias in DATABASES to its resource in cluster.yaml.
        timeout: The transaction timeout, in seconds.
        wait: Either "decided" or "completed", as for ``Client.transaction``.
        isolation_level: The level of this transaction in each database, such as "SERIALIZABLE". A nested block can only
            repeat the level of the outermost block.

    Raises:
        Aborted: Nothing was committed.
        InDoubt: The outcome is unknown. Pass the txid to Client.resolve.
        ConnectionLost: A commit in a single database was interrupted, and may have succeeded. Check that database
            before you repeat the work.
        LocalProtocolError: ATOMIC_REQUESTS or ``transaction.atomic`` has already started a transaction on one of the
            connections. Nothing was changed.
    """

    def __init__(
        self,
        client: Client | Callable[[], Client],
        branches: Mapping[str, str],
        *,
        timeout: float = DEFAULT_TIMEOUT_S,
        wait: str = fields.DECIDED,
        isolation_level: str | None = None,
    ) -> None:
        super().__init__(client, branches, timeout=timeout, wait=wait, isolation_level=isolation_level)

    def __call__(self, view: Callable[_P, _T]) -> Callable[_P, _T]:
        """Run each call of the view in its own block, which is committed before the response is sent."""
        new = functools.partial(
            Block,
            self._client,
            self._branches,
            timeout=self._timeout,
            wait=self._wait,
            isolation_level=self._isolation_level,
        )

        def sync_wrapper(*args: Any, **kwargs: Any) -> Any:
            calling = functools.wraps(view)(lambda: view(*args, **kwargs))  # the view may have a parameter "advice"
            # The dispatch() of a class with asynchronous handlers returns a coroutine, which would run after the block.
            advice = "define it with `async def`; for a class, decorate what as_view() returns"
            try:
                with (block := new()):
                    result = block._raise_if_rolled_back(call_blocking(calling, advice=advice))
            except ErrorResponse as error:
                return error.response
            block._warn_if_steps_committed(getattr(result, "status_code", None))
            return result

        async def async_wrapper(*args: Any, **kwargs: Any) -> Any:
            try:
                async with (block := new()):
                    result = block._raise_if_rolled_back(await await_result(view, *args, **kwargs))
            except ErrorResponse as error:
                return error.response
            block._warn_if_steps_committed(getattr(result, "status_code", None))
            return result

        return cast(
            "Callable[_P, _T]", functools.wraps(view)(async_wrapper if iscoroutinefunction(view) else sync_wrapper)
        )
