"""Reads the ticket of a request, and adds the receipt to its final response."""

from __future__ import annotations

import functools
from typing import Any, Final

from fastapi import Request
from starlette.datastructures import Headers, MutableHeaders
from starlette.types import Message, Scope, Send

from raftcoord.api.tickets import TICKET_HEADER
from raftcoord.fastapi import internals
from raftcoord.integrations.sqlalchemy.joined import JoinTicket

_HEADER: Final = TICKET_HEADER.lower().encode()
_TICKETS: Final = "raftcoord.tickets"
"""The key of a list in the ASGI scope. A middleware may pass on a copy of the scope."""
_JOINS: Final = "_raftcoord_joins"


def ticket_of(request: Request, *, joins: bool) -> JoinTicket | None:
    """None for an ordinary request to an endpoint that does not join."""
    if not joins and TICKET_HEADER not in request.headers:
        return None
    ticket, headers = JoinTicket(request.headers), request.scope["headers"]
    request.scope.get(_TICKETS, []).append(ticket)
    if joins:  # error reports show all headers
        headers[:] = [each for each in headers if each[0] != _HEADER]
    return ticket


def add_to_errors(endpoint: Any) -> None:
    """The response for a raised exception is created outside of the endpoint's decorator."""
    setattr(endpoint, _JOINS, True)
    _intercept()


@functools.cache
def _intercept() -> None:
    internals.wrap_sending(_with_receipt)


def _with_receipt(scope: Scope, send: Send) -> Send:
    if scope["type"] != "http" or _TICKETS in scope or TICKET_HEADER not in (headers := Headers(scope=scope)):
        return send
    tickets = scope[_TICKETS] = list[JoinTicket]()

    async def sending(message: Message) -> None:
        if message["type"] == "http.response.start" and (tickets or hasattr(scope.get("endpoint"), _JOINS)):
            ticket, message = tickets[0] if tickets else JoinTicket(headers), {"headers": [], **message}
            MutableHeaders(scope=message).update(ticket.receipt(message["status"]))
        await send(message)

    return sending
