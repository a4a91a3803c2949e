"""One HTTP request to a decorated view, in any framework: which responses commit, are stored, and are replayed."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable
from contextlib import nullcontext
from dataclasses import dataclass
from functools import lru_cache
from inspect import iscoroutinefunction
from time import sleep
from typing import Any, Final

from raftcoord._frameworks import idempotency
from raftcoord._frameworks.http import Failure
from raftcoord._frameworks.idempotency import ErrorResponse, StoredResponse
from raftcoord._internal.env import monotonic
from raftcoord.client.txn.joined.join import Join, refuse
from raftcoord.client.txn.request import DUPLICATE_WAIT_S, KeyOptions, Request
from raftcoord.client.txn.retry import PAUSE_S_MIN
from raftcoord.errors import LocalProtocolError, RequestInProgress

_ERROR_STATUSES: Final = range(400, 1000)
_FIRST_SERVER_ERROR: Final = 500

_log: Final = logging.getLogger("raftcoord.http")


@dataclass(frozen=True)
class Rules:
    """The options that the decorators of all frameworks take under these names. Raises LocalProtocolError."""

    rollback_statuses: Collection[int] | None = None
    """The statuses of returned responses that roll back, such as ``range(500, 600)``. None: see Exchange."""
    render_error: Callable[[Any, Failure], Any] | None = None
    """Takes the framework's request and a Failure. Returns a response, or None for the default."""
    join: bool = False
    """The view commits with its caller."""

    def check_attempts(self, attempts: int) -> None:
        if self.join and attempts != 1:
            raise LocalProtocolError("a joined view cannot have attempts, because only its caller can retry")

    def __post_init__(self) -> None:
        if not isinstance(self.join, bool):
            raise LocalProtocolError("join must be True or False; for callers without a transaction, add another route")
        if self.join and self.rollback_statuses is not None:
            raise LocalProtocolError("a joined view cannot have rollback_statuses; it rolls back from status 400 on")
        statuses: object = () if self.rollback_statuses is None else self.rollback_statuses
        if not isinstance(statuses, Collection) or not all(isinstance(each, int) for each in statuses):
            raise LocalProtocolError("rollback_statuses must be a collection of statuses, such as range(400, 600)")
        if not (self.render_error is None or callable(self.render_error)) or iscoroutinefunction(self.render_error):
            raise LocalProtocolError(
                "render_error must be a synchronous function that takes the request and the failure"
            )


class Exchange(ABC):
    """A framework implements the abstract methods, and calls ``respond`` after its authentication.

    ``request``: the framework's. ``is_plain``: the defaults are those of Django's own ``atomic``: every status commits,
    and errors are raised. Otherwise statuses from 400 on roll back, and errors become JSON responses.

    ``join``: for a joined view, or a request with a ticket. ``run`` must verify it and pass it to the Request. The
    framework must add its headers to the final response, even if ``respond`` raises an exception.
    """

    def __init__(self, request: Any, rules: Rules, *, is_plain: bool = False, join: Join | None = None) -> None:
        self.join = join
        self.request = request
        self._rules = rules
        self._is_plain = is_plain and join is None
        self._options = KeyOptions()
        self._made: tuple[StoredResponse | None, Any] | None = None
        self.running: Request | None = None
        """``run`` sets it, for the warning about steps that commit under a server error."""

    @abstractmethod
    def key_options(self) -> KeyOptions:
        """The result of ``idempotency.key_options``, or ``KeyOptions()`` without a key. Raises InvalidKey."""

    @abstractmethod
    def run(self, work: Callable[[], Any], options: KeyOptions) -> Any:
        """Call ``work`` in a transaction and return its result, or the stored one. It can be called repeatedly."""

    @abstractmethod
    def call_view(self) -> Any:
        """The view's response in one attempt. Raise ErrorResponse to roll back and send it, whatever its status."""

    @abstractmethod
    def parts(self, response: Any) -> tuple[int, Iterable[tuple[str, str]], bytes | None]:
        """The status, the view's own headers, and the body (None for a stream). Only keys and joins need it."""

    @abstractmethod
    def replayed(self, status: int, headers: list[tuple[str, str]], body: bytes) -> Any:
        """The framework's response for a stored one. ``headers`` includes Idempotent-Replayed."""

    @abstractmethod
    def json_response(self, failure: Failure) -> Any:
        """The default response for one of raftcoord's errors."""

    def rolls_back(self, status: int) -> bool:
        statuses = self._rules.rollback_statuses
        return not self._is_plain and status in _ERROR_STATUSES if statuses is None else status in statuses

    def respond(self, *, form_timeout_s: float | None = None) -> Any:
        """The view's response, the stored response of its key, or the response for an error.

        ``form_timeout_s``: the transaction's timeout, if the request is a form whose key is not in a header. A browser
        does not retry after 409, so such a duplicate waits for as long as the first request can take.
        """
        try:
            with nullcontext() if self.join is None else self.join.running():
                if self.join is not None and not self._rules.join:
                    raise refuse("this endpoint would commit alone; decorate it with @atomic(join=True)")
                self._options = self.key_options()
                wait_s = None if form_timeout_s is None or self.join else form_timeout_s + DUPLICATE_WAIT_S
                stored = self._run_until(None if wait_s is None else monotonic() + wait_s)
                if self._made is not None and self._made[0] == stored:
                    warn_of_steps(getattr(self._made[1], "status_code", 0), self.running)
                    return self._made[1]
                replay = idempotency.to_replay(stored, self._options)
        except ErrorResponse as error:
            return error.response
        except idempotency.ANSWERED as error:
            if (response := self._failed(error)) is None:
                raise
            return response
        return self.replayed(*replay)

    def _run_until(self, until: float | None) -> Any:
        while True:  # each wait has a new transaction, so that the view has its time if the first request fails
            self._made = None
            try:
                return self.run(self._work, self._options)
            except RequestInProgress:
                if until is None or self._options.key is None or monotonic() >= until:
                    raise
            sleep(PAUSE_S_MIN)

    def _work(self) -> StoredResponse | None:
        self._made, stored = None, None
        with nullcontext() if self.join is None else self.join.in_view():
            response = self.call_view()
            if self.rolls_back(getattr(response, "status_code", 0)):
                raise ErrorResponse(response)
        if self.join is not None and self.parts(response)[2] is None:
            raise LocalProtocolError("a joined view cannot stream its response, whose code would run after the prepare")
        if self._options.key is not None:
            status, headers, body = self.parts(response)
            if body is None:
                raise LocalProtocolError(
                    "a streaming response cannot be stored with an idempotency key; return the content in an ordinary "
                    "response"
                )
            stored = idempotency.to_store(status, headers, body, self._options)
        self._made = stored, response
        return stored

    def _failed(self, error: Exception) -> Any:
        render = self._rules.render_error
        if self._is_plain and render is None:
            return None
        failure = Failure(error, *idempotency.answer(error, has_key=self._options.key is not None))
        response = None if render is None else render(self.request, failure)
        return self.json_response(failure) if response is None and not self._is_plain else response


def warn_of_steps(status: int, committed: Request | None) -> None:
    """Log a warning if the request has kept a step although its response is a server error."""
    if status >= _FIRST_SERVER_ERROR and committed is not None and committed.kept_steps:
        _log.warning(
            "transaction %s was committed even though the view returned status %d, so its steps will not be undone. "
            "To roll back instead, raise an exception or pass rollback_statuses=range(500, 600)",
            committed.txid,
            status,
        )


@lru_cache(maxsize=1024)
def warn_once(message: str) -> None:
    """Log a warning about a view's code, which would otherwise appear for each request."""
    _log.warning("%s", message)
