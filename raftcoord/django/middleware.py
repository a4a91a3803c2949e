"""The middleware that runs each request in a block. integrations/django_requests.py describes its use.

Django REST framework calls set_rollback for exceptions that it handles itself, but only on connections with
ATOMIC_REQUESTS in their settings. So the connections have that setting during the request.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from typing import Any, Final

from asgiref.sync import iscoroutinefunction, markcoroutinefunction
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.http import JsonResponse
from django.utils.module_loading import import_string

from raftcoord._frameworks.common import require_sync_client
from raftcoord._frameworks.http import NOT_COMMITTED, answer
from raftcoord.api import fields
from raftcoord.client.synchronous import Client
from raftcoord.client.txn.integration import Integration
from raftcoord.django import private
from raftcoord.django.block import DEFAULT_TIMEOUT_S, Block, in_thread
from raftcoord.django.rehearsal import Rehearsal
from raftcoord.errors import Aborted, InDoubt, Refused, Unavailable
from raftcoord.types import TxId

_TRANSACTION_ATTRIBUTE: Final = "_raftcoord_open"
_FIRST_ERROR_STATUS: Final = 400
"""The first status code that reports an error."""


class AtomicRequests:
    """A middleware that runs each request in one transaction. Put it last in MIDDLEWARE.

    ``request.raftcoord_transaction`` is the Transaction. It is None if @transaction.non_atomic_requests exempts the
    view for one of the aliases.

    Args:
        client: A Client, or a function that returns one. Pass a function if the server forks after it has imported
            your code, because a client cannot be used after a fork.
        branches: Maps each alias in DATABASES to its resource in cluster.yaml.
        timeout: The transaction timeout, in seconds.
        wait: Either "decided" or "completed", as for ``Client.transaction``.
        ask: The path of your transaction status page. See ``http.answer``.
    """

    sync_capable = async_capable = True

    def __init__(
        self,
        client: Client | Callable[[], Client],
        branches: Mapping[str, str],
        *,
        timeout: float = DEFAULT_TIMEOUT_S,
        wait: str = fields.DECIDED,
        ask: str = "",
    ) -> None:
        self._client = client if callable(client) else require_sync_client(client, "AtomicRequests")
        self._wait = fields.WAIT.give(wait)
        self._branches = dict(branches)
        self._timeout = timeout
        self._ask = ask

    def __call__(self, get_response: Callable[[Any], Any]) -> _Middleware:
        """Create the middleware instance. Django calls this method at startup.

        Raises ImproperlyConfigured if a later entry in MIDDLEWARE could handle a view's exception first. The failed
        view's changes would then be committed.
        """
        names = [name for name in settings.MIDDLEWARE if import_string(name) is self]
        for name in settings.MIDDLEWARE[settings.MIDDLEWARE.index(names[0]) + 1 :] if names else ():
            if hasattr(import_string(name), "process_exception"):
                raise ImproperlyConfigured(
                    f"{name} comes after {names[0]} in MIDDLEWARE, so a failed view's changes would be committed if "
                    f"{name} handled the exception. List {names[0]} last"
                )
        return _Middleware(self, get_response)

    def begin(self, view: Any) -> _RequestTransaction | None:
        """Start the transaction for a call of ``view``, or return None if the view is exempt."""
        aliases, its_own = self._branches.keys(), getattr(view, "_raftcoord_aliases", set[str]())
        if aliases <= its_own or aliases & (private.non_atomic_aliases(view) - its_own):
            return None
        block = Block(self._client, self._branches, timeout=self._timeout, wait=self._wait)
        return _RequestTransaction(block, [connections[alias] for alias in self._branches])

    def refuse(self, error: Exception) -> JsonResponse:
        """Return the response for an error listed in NOT_COMMITTED."""
        body, status, headers = answer(error, self._ask)
        return JsonResponse(body, status=status, headers=headers)


class _RequestTransaction:
    """The open ``block`` of one request.

    ``wrappers`` are the block's Django connections, and ``error`` is the exception that the view raised, if any.
    """

    def __init__(self, block: Block, wrappers: list[Any]) -> None:
        self._block = block
        self.transaction = block.__enter__()
        self.error: BaseException | None = None
        self._settings = [(wrapper, wrapper.settings_dict) for wrapper in wrappers]
        for wrapper, own in self._settings:
            wrapper.settings_dict = {**own, "ATOMIC_REQUESTS": True}

    def error_to_render(self, error: Exception) -> Exception | None:
        """Return the error to convert to an HTTP response, or None to leave ``error`` to Django.

        These errors are converted:

        - Refused.
        - A NOT_COMMITTED error with this transaction's txid, except InDoubt.
        - A database error after a lost connection. It is returned as Unavailable.
        """
        if isinstance(error, Refused):
            return error
        is_refusal = isinstance(error, NOT_COMMITTED) and not isinstance(error, InDoubt)
        txid = getattr(error, "txid", None) if is_refusal else None
        return error if txid is not None and txid == self._reveal_txid() else self._block.lost(error)

    def _reveal_txid(self) -> TxId | None:
        tx = self.transaction
        return tx._own_txid if isinstance(tx, Rehearsal) else Integration(tx).reveal_txid()

    def end(self, error: BaseException | None, status: int) -> None:
        """Commit or roll back the request's transaction.

        It is rolled back after an exception. It is also rolled back if ``status`` is 400 or above and a connection has
        ``needs_rollback`` set.
        """
        for wrapper, own in self._settings:
            wrapper.settings_dict = own
        error, self.error = error or self.error, None
        if error is not None:
            with contextlib.suppress(Unavailable):  # a lost connection, which process_exception has answered
                self._block.__exit__(type(error), error)
        elif status >= _FIRST_ERROR_STATUS and any(wrapper.needs_rollback for wrapper, _ in self._settings):
            self._block.__exit__(Aborted)
        else:
            self._block.__exit__(None)
            self._block._warn_if_steps_committed(status)


class _Middleware:
    """The middleware instance behind AtomicRequests. Begins a transaction before each view and ends it afterwards."""

    def __init__(self, requests: AtomicRequests, get_response: Callable[[Any], Any]) -> None:
        self._requests = requests
        self._get_response = get_response
        if iscoroutinefunction(get_response):
            markcoroutinefunction(self)

    def __call__(self, request: Any) -> Any:
        if iscoroutinefunction(self):
            return self._call_async(request)
        try:
            response = self._get_response(request)
        except BaseException as error:
            _end_transaction(request, error)
            raise
        try:
            _end_transaction(request, None, response.status_code)
        except NOT_COMMITTED as error:
            return self._requests.refuse(error)
        return response

    async def _call_async(self, request: Any) -> Any:
        try:
            response = await self._get_response(request)
        except BaseException as error:  # a client that disconnects cancels the view
            await in_thread(_end_transaction, request, error)
            raise
        try:
            await in_thread(_end_transaction, request, None, response.status_code)
        except NOT_COMMITTED as error:
            return self._requests.refuse(error)
        return response

    def process_view(self, request: Any, view: Any, args: Any, kwargs: Any) -> JsonResponse | None:
        """Begin the transaction. Django calls this hook in the request's thread."""
        try:
            begun = self._requests.begin(view)
        except NOT_COMMITTED as error:
            return self._requests.refuse(error)
        setattr(request, _TRANSACTION_ATTRIBUTE, begun)
        request.raftcoord_transaction = None if begun is None else begun.transaction
        return None

    def process_exception(self, request: Any, error: Exception) -> JsonResponse | None:
        """Record the view's exception for the rollback, and return a response if ``error_to_render`` accepts it."""
        begun: _RequestTransaction | None = getattr(request, _TRANSACTION_ATTRIBUTE, None)
        if begun is None:
            return None
        begun.error = error
        refusal = begun.error_to_render(error)
        return None if refusal is None else self._requests.refuse(refusal)


def _end_transaction(request: Any, error: BaseException | None, status: int = 0) -> None:
    begun: _RequestTransaction | None = getattr(request, _TRANSACTION_ATTRIBUTE, None)
    if begun is not None:
        setattr(request, _TRANSACTION_ATTRIBUTE, None)
        begun.end(error, status)
