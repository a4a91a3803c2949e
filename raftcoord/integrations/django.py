"""Django: ``atomic`` for two or more databases, instead of ``django.db.transaction.atomic``.

    from raftcoord.integrations.django import atomic

    with atomic(client, {"default": "billing", "orders_db": "orders"}):
        Account.objects.filter(name="alice").update(amount=F("amount") - 10)
        Order.objects.using("orders_db").create(customer="alice")

This form takes a client that the application manages. The app raftcoord.django creates the client from the settings.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, ParamSpec, TypeVar, cast

from asgiref.sync import iscoroutinefunction

from raftcoord._internal.user_code import await_result, call_blocking
from raftcoord.api import fields
from raftcoord.client.synchronous import Client
from raftcoord.django.block import Block, in_thread
from raftcoord.django.rehearsal import Rehearsal
from raftcoord.integrations.idempotency import ErrorResponse

__all__ = ["Rehearsal", "atomic", "in_thread"]

_P = ParamSpec("_P")
_T = TypeVar("_T")


class atomic(Block):
    """A block, or a decorator for views, that commits the databases of several aliases in one transaction.

    It also works with ``async with`` and asynchronous views, for Django's asynchronous queries.

    ``client``: a Client, or a function that returns one. Decorators run before a server forks, and a client does not
    survive a fork, so use a function there. ``branches``: alias in DATABASES -> resource in cluster.yaml. ``timeout``:
    seconds until the decision. ``wait``: see Client.transaction.

    ``with`` returns the Transaction. If the block ends without an exception, everything is committed. Otherwise it
    raises Aborted (nothing was committed) or InDoubt (``resolve`` its txid).

    Inside another such block, or under AtomicRequests, it is a savepoint and returns the same Transaction. The outer
    block must have all of its aliases, and the outer ``timeout`` and ``wait`` apply.

    It raises LocalProtocolError, and changes nothing, if one of the connections is already in a plain Django
    transaction, because of ATOMIC_REQUESTS or ``transaction.atomic``. A TestCase rolls everything back, so there the
    block is a savepoint in each database and needs no cluster (see Rehearsal).
    """

    def __init__(
        self,
        client: Client | Callable[[], Client],
        branches: Mapping[str, str],
        *,
        timeout: float = 10.0,
        wait: str = fields.DECIDED,
    ) -> None:
        super().__init__(client, branches, timeout=timeout, wait=wait)

    def __call__(self, view: Callable[_P, _T]) -> Callable[_P, _T]:
        """Run each call of the view in its own block, which is committed before the response is sent."""
        new = functools.partial(Block, self._client, self._branches, timeout=self._timeout, wait=self._wait)

        def plain(*args: Any, **kwargs: Any) -> Any:
            calling = functools.wraps(view)(lambda: view(*args, **kwargs))  # the view may have a parameter "advice"
            # The dispatch() of a class with asynchronous handlers returns a coroutine, which would run after the block.
            advice = "define it with `async def`; for a class, decorate what as_view() returns"
            try:
                with (block := new()):
                    result = block._unless_rolled_back(call_blocking(calling, advice=advice))
            except ErrorResponse as error:
                return error.response
            block._warn_of_steps(getattr(result, "status_code", None))
            return result

        async def asynchronous(*args: Any, **kwargs: Any) -> Any:
            try:
                async with (block := new()):
                    result = block._unless_rolled_back(await await_result(view, *args, **kwargs))
            except ErrorResponse as error:
                return error.response
            block._warn_of_steps(getattr(result, "status_code", None))
            return result

        return cast("Callable[_P, _T]", functools.wraps(view)(asynchronous if iscoroutinefunction(view) else plain))
