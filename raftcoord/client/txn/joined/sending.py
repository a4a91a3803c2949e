"""Passes a ticket to the application's HTTP client."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from raftcoord.api.tickets import TICKET_HEADER, Ticket
from raftcoord.errors import LocalProtocolError

_REDIRECT_OPTIONS: Final = {"requests": "allow_redirects", "httpx": "follow_redirects", "httpx2": "follow_redirects"}
"""Each HTTP library's redirect option. Following a redirect would hide the receipt and leak the ticket."""


class OutgoingRequest:
    """A deferred call of ``send(*args, **options)``. Raises LocalProtocolError if ``send`` is not callable."""

    def __init__(self, send: Callable[..., Any], args: tuple[Any, ...], options: Mapping[str, Any]) -> None:
        if not callable(send):
            raise LocalProtocolError(
                f"http() needs the function that sends the request, but got a {type(send).__name__}; write "
                'http("stock", requests.post, url, json=cart)'
            )
        self._call = partial(send, *args, **options)  # this flattens a partial, so its own options are visible
        given = dict(self._call.keywords.get("headers") or {})
        self._headers = {name: value for name, value in given.items() if name.lower() != TICKET_HEADER.lower()}

    def with_ticket(self, ticket: Ticket) -> Callable[[], Any]:
        options = {**self._call.keywords, "headers": {**self._headers, TICKET_HEADER: _RedactedStr(ticket.header)}}
        package = (getattr(self._call.func, "__module__", None) or "").partition(".")[0]
        if redirects := _REDIRECT_OPTIONS.get(package):
            options.setdefault(redirects, False)
            owners = type(getattr(self._call.func, "__self__", None)).__mro__
            if all(each.__module__ != "starlette.testclient" for each in owners):  # it warns about any timeout
                options.setdefault("timeout", ticket.left_ms / 1000)
        return partial(self._call.func, *self._call.args, **options)


class _RedactedStr(str):
    """A string with a redacted repr, because error reports often include local variables."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "'<ticket>'"
