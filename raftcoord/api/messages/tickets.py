"""The two HTTP headers that a caller and a joined service exchange. See "Tickets and receipts" in the reference."""

import enum
import hmac
import re
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from raftcoord import limits
from raftcoord.errors import LocalProtocolError
from raftcoord.types import TxId

TICKET_HEADER: Final = "Raftcoord-Transaction"
RECEIPT_HEADER: Final = "Raftcoord-Receipt"
NO_CALL: Final = "-"
"""The call id in the receipt for a missing or malformed ticket."""
RESEND_STATUSES: Final = (307, 308)
"""The redirects that ask for the same request at another address. They are never success."""

_ID_PATTERN: Final = "[0-9a-f]{16}"
_NAME_PATTERN: Final = f"[a-z0-9](?:[a-z0-9-]{{0,{limits.NAME_LENGTH_MAX - 2}}}[a-z0-9])?"
_USED_NAMES_PATTERN: Final = rf"(?:{_NAME_PATTERN}(?:\+{_NAME_PATTERN}){{0,{limits.TICKET_NAMES_MAX - 2}}})?"
_TIMES_PATTERN: Final = r"(0|[1-9][0-9]{0,14})\.([1-9][0-9]{0,5})"
_TICKET_PATTERN: Final = re.compile(
    rf"1\.({_ID_PATTERN})\.([0-9a-f]{{32}})\.({_ID_PATTERN})\.({_NAME_PATTERN})\.{_TIMES_PATTERN}\.({_USED_NAMES_PATTERN})\.([0-9a-f]{{64}})"
)
_RECEIPT_PATTERN: Final = re.compile(
    rf"({_ID_PATTERN}|{NO_CALL}) ([a-z-]+)((?: {_NAME_PATTERN}){{0,{limits.TICKET_NAMES_MAX}}})"
)


@dataclass(frozen=True)
class Ticket:
    """A signed token that allows a service to prepare a branch in the database ``resource``.

    ``used`` lists the branch names that the transaction already uses.
    """

    key_id: str
    txid: TxId
    call_id: str
    resource: str
    sent_ms: int
    left_ms: int
    used: tuple[str, ...]
    signature: str = field(default="", repr=False)

    @classmethod
    def parse(cls, header: object) -> Ticket | None:
        """Parse a ticket header, or return None if it is malformed. The signature is not verified."""
        if (found := _match_header(_TICKET_PATTERN, header)) is None:
            return None
        key_id, txid, call_id, resource, sent_ms, left_ms, used, signature = found.groups()
        names = tuple(used.split("+")) if used else ()
        try:
            return cls(key_id, TxId.parse(txid), call_id, resource, int(sent_ms), int(left_ms), names, signature)
        except LocalProtocolError:
            return None

    @property
    def header(self) -> str:
        return f"{self._signed_text}.{self.signature}"

    @property
    def _signed_text(self) -> str:
        times, used = f"{self.sent_ms}.{self.left_ms}", "+".join(self.used)
        return f"1.{self.key_id}.{self.txid}.{self.call_id}.{self.resource}.{times}.{used}"

    def with_signature(self, key: str) -> Ticket:
        return replace(self, signature=hmac.digest(key.encode(), self._signed_text.encode(), "sha256").hex())

    def is_signed_with(self, key: str) -> bool:
        return hmac.compare_digest(self.signature, self.with_signature(key).signature)

    def has_expired(self, now_ms: int) -> bool:
        return now_ms > self.sent_ms + self.left_ms + limits.TICKET_SKEW_MS


class ReceiptState(enum.StrEnum):
    """The result of a joined request. The values are part of the wire format."""

    PREPARED = "prepared"
    DECLINED = "declined"
    """The view refused the request, and nothing is prepared. The caller can continue."""
    FAILED = "failed"
    """The caller must abort, and can retry in a new transaction."""
    INVALID = "invalid"
    """The caller must abort, and must not retry."""
    UNCONFIRMED = "unconfirmed"
    """A nested call failed temporarily without a receipt. The caller must not retry, but its own client can."""
    UNKNOWN_KEY = "unknown-key"
    """Like FAILED, but the caller must first fetch a new signing key."""


class Receipt(NamedTuple):
    """A service's reply to a ticket.

    ``branches`` lists the prepared branches. After a failure, it lists the branches that may be prepared.
    """

    call_id: str
    state: ReceiptState
    branches: tuple[str, ...] = ()

    @classmethod
    def parse(cls, header: object) -> Receipt | None:
        """Parse a receipt header, or return None if it is malformed."""
        if (found := _match_header(_RECEIPT_PATTERN, header)) is None or found[2] not in tuple(ReceiptState):
            return None
        return cls(found[1], ReceiptState(found[2]), tuple(found[3].split()))

    @property
    def header(self) -> str:
        return " ".join((self.call_id, self.state, *self.branches))


def is_retryable_status(status: int) -> bool:
    """Return whether a request that got this status may succeed in a new transaction."""
    return status >= 500 or status in (408, 429)


def is_redirect(status: int) -> bool:
    return 300 <= status < 400 and status != 304


def _match_header(pattern: re.Pattern[str], header: object) -> re.Match[str] | None:
    return pattern.fullmatch(header) if isinstance(header, str) and len(header) <= limits.TICKET_LENGTH_MAX else None
