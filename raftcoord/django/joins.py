"""Reads the ticket of a request, and adds the receipt to its response."""

from __future__ import annotations

import functools
from typing import Any, Final

from raftcoord.api.tickets import TICKET_HEADER
from raftcoord.client.txn.joined.join import Join
from raftcoord.django import private

_META: Final = "HTTP_" + TICKET_HEADER.upper().replace("-", "_")
_JOIN: Final = "_raftcoord_join"


def has_ticket(request: Any) -> bool:
    return _META in private.http_request(request).META


def begin(request: Any) -> Join:
    """Take the ticket out of the request, because Django's error reports show all headers."""
    raw = private.http_request(request)
    join = Join(raw.META.pop(_META, None))
    vars(raw).setdefault(_JOIN, join)
    return join


def add_receipt(request: Any, response: Any) -> None:
    join: Join | None = vars(private.http_request(request)).get(_JOIN)
    if join is not None:
        for name, value in join.headers(response.status_code).items():
            response[name] = value


@functools.cache
def add_receipts_to_errors() -> None:
    """The response for a raised exception is created outside of the view's decorator."""
    private.after_middleware(add_receipt)
