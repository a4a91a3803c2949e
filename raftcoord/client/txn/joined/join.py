"""One request to a joined service: the check of its ticket, and the choice of its receipt."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Final

from raftcoord import limits
from raftcoord._internal.env import monotonic, wall_ms
from raftcoord._internal.sanitize import RateLimitedLogger
from raftcoord.api.tickets import NO_CALL, RECEIPT_HEADER, TICKET_HEADER, Receipt, ReceiptState, Ticket
from raftcoord.client.txn.joined.calls import ServiceCalls
from raftcoord.client.txn.joined.shared import shared_by
from raftcoord.client.txn.services import ClientServices
from raftcoord.errors import Aborted, ConfigError, Declined, KeyReused, LocalProtocolError, Refused, Unavailable

_log: Final = RateLimitedLogger(logging.getLogger("raftcoord.http"), monotonic)


class InvalidTicket(Refused):
    """The request cannot join its caller's transaction."""

    status = 403


class Join:
    """``header``: the request's ticket, or None. Call ``verify``, pass it to the Request, and send ``headers``."""

    def __init__(self, header: str | None) -> None:
        self._ticket = Ticket.parse(header)
        self._is_key_unknown = False
        self.nested: ServiceCalls | None = None
        """The view's own joined calls."""
        self.branches: tuple[str, ...] = ()
        """The branches that the request has prepared, including those of nested calls."""
        self._is_done = False
        """The request has prepared, or has found the stored response of its key."""
        self._error: Exception | None = None
        """Why it is not done."""
        self._view_error: Exception | None = None
        """The exception with which the view itself ended."""
        self.is_doomed = False
        """Its transaction could not have committed, whatever the view returned."""

    @property
    def ticket(self) -> Ticket:
        """Raises InvalidTicket."""
        if self._ticket is None:
            raise refuse(f"the header {TICKET_HEADER} is missing or malformed; call this endpoint with tx.http")
        return self._ticket

    async def verify(self, services: ClientServices, resources: Collection[str]) -> None:
        """Raise InvalidTicket, Unavailable or Overloaded. ``resources``: those of the service."""
        ticket, shared = self.ticket, shared_by(services)
        if ticket.has_expired(wall_ms()):
            raise refuse("the ticket has expired; check the clocks of the caller and the service")
        key = shared.keys.known(ticket.key_id) or await services.call(shared.keys.fetch, ticket.key_id)
        if key is None:
            self._is_key_unknown = True
            raise Unavailable("no node that this service can reach has the ticket's key")
        if not ticket.is_signed_with(key):
            raise refuse("the ticket's signature is wrong")
        if ticket.resource not in resources:
            raise refuse(f"the ticket is for {ticket.resource!r}, but this service has {', '.join(sorted(resources))}")
        shared.hooks.check_room()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Surround the whole request, from ``verify`` to the end of its transaction."""
        try:
            yield
        except Exception as error:
            self._error = error
            raise
        self._is_done = True

    @contextmanager
    def in_view(self) -> Iterator[None]:
        """Surround the application's code. Only an exception from here can decline the request."""
        try:
            yield
        except Exception as error:
            self._view_error = error
            raise

    def headers(self, status: int) -> dict[str, str]:
        """The headers for the final response, which has this status."""
        call_id, state = NO_CALL if self._ticket is None else self._ticket.call_id, self._state(status)
        unsure = () if self.nested is None else sorted(self.nested.taken)[: limits.TICKET_NAMES_MAX]
        receipt = Receipt(call_id, state, self.branches if state is ReceiptState.PREPARED else tuple(unsure))
        return {RECEIPT_HEADER: receipt.header, "Cache-Control": "no-store"}

    def _state(self, status: int) -> ReceiptState:
        error, has_nested = self._error, self.nested is not None and bool(self.nested.taken)
        if self.nested is not None and self.nested.forbids_retry:
            return ReceiptState.INVALID
        if self._is_done:
            return ReceiptState.FAILED if has_nested and not self.branches else ReceiptState.PREPARED
        if self._is_key_unknown:
            return ReceiptState.UNKNOWN_KEY
        if isinstance(error, Aborted):
            return ReceiptState.FAILED if error.cause.retryable else ReceiptState.INVALID
        if isinstance(error, LocalProtocolError | ConfigError | KeyReused):
            return ReceiptState.INVALID
        if error is None or error is not self._view_error:
            return ReceiptState.INVALID if isinstance(error, Refused | Declined) else ReceiptState.FAILED
        if self.is_doomed or isinstance(error, Unavailable) or is_temporary(status):
            return ReceiptState.FAILED
        if has_nested or status < 400:
            why = "refused after a nested call had prepared" if has_nested else f"rolled back with status {status}"
            _log.warning("a joined view %s, so its caller must abort", why)
            return ReceiptState.INVALID
        return ReceiptState.DECLINED


def is_temporary(status: int) -> bool:
    """Whether a request that got this status may succeed in a new transaction."""
    return status >= 500 or status in (408, 429)


def refuse(reason: str) -> InvalidTicket:
    """Log the reason, because the caller's exception refers to this log."""
    _log.warning("a request did not join its caller's transaction: %s", reason)
    return InvalidTicket(reason)
