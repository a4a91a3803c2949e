"""The ``Idempotency-Key`` header for any web framework: the key, the fingerprint, and the stored response.

The statuses are those of the IETF draft "The Idempotency-Key HTTP Header Field": 400 without a key, 409 while the first
request is in progress, and 422 for a different request under a used key.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Iterable
from hashlib import sha256
from typing import IO, Any, Final

from raftcoord import limits
from raftcoord.client.txn.request import KeyOptions, checked_id
from raftcoord.databases.steps import ConnectionLost
from raftcoord.errors import InDoubt, KeyReused, LocalProtocolError, Refused
from raftcoord.integrations import http

REPLAYED: Final = "Idempotent-Replayed"
"""The header that marks a stored response."""
SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})
FIRST_ERROR_STATUS: Final = 400
ANSWERED: Final[tuple[type[Exception], ...]] = (*http.NOT_COMMITTED, Refused, KeyReused, ConnectionLost)
"""The errors to pass to ``answer``."""

StoredResponse = tuple[int, list[tuple[str, str]], bytes]
"""Status, headers and body. A class would store its module's name in every row."""

_log: Final = logging.getLogger("raftcoord.http")


class InvalidKey(Refused):
    """The request has no usable idempotency key."""

    status = 400


class ErrorResponse(Exception):
    """Rolls the transaction back, because the view has returned ``response`` with an error status."""

    def __init__(self, response: Any) -> None:
        super().__init__()
        self.response = response


def header_key(name: str, value: str | None) -> str:
    """The key in the header ``name``. The draft puts it in quotes, and most clients do not. Raises InvalidKey."""
    if not value:
        raise InvalidKey(f"the header {name} is missing; send a new random value, and the same one with each retry")
    quoted = re.fullmatch(r'"((?:[^"\\]|\\["\\])*)"', value.strip())
    return checked_key(re.sub(r"\\(.)", r"\1", quoted[1]) if quoted else value.strip())


def checked_key(key: object) -> str:
    """A key that a web client has sent. Raises InvalidKey."""
    try:
        return checked_id(key, "").key
    except LocalProtocolError:
        raise InvalidKey(
            f"the idempotency key must have 1 to {limits.REQUEST_KEY_LENGTH_MAX} printable characters"
        ) from None


def body_fingerprint(body: bytes) -> object:
    """The same value for JSON bodies that differ only in spaces or in the order of their keys."""
    try:
        return json.dumps(json.loads(body, parse_float=lambda text: {"": text}), sort_keys=True)
    except (ValueError, RecursionError):
        return body


def form_fingerprint(fields: Iterable[tuple[str, Any]]) -> object:
    """The fields of a form. Its body cannot be compared, because each retry has another multipart boundary."""
    found = [(name, value if isinstance(value, str) else _file_digest(value.file)) for name, value in fields]
    return sorted(found, key=lambda field: field[0])


def _file_digest(file: IO[bytes]) -> bytes:
    position, digest = file.tell(), sha256()
    file.seek(0)
    while chunk := file.read(1 << 16):
        digest.update(chunk)
    file.seek(position)
    return digest.digest()


def to_store(status: int, headers: Iterable[tuple[str, str]], body: bytes, options: KeyOptions) -> StoredResponse:
    """Cookies are not stored for anonymous callers, because another caller with the same key would get them."""
    return int(status), [each for each in headers if options.scope or each[0].lower() != "set-cookie"], bytes(body)


def answer(error: Exception, *, has_key: bool) -> tuple[dict[str, str], int, dict[str, str]]:
    """Like ``http.answer``. With a key, a client can repeat a request whose outcome is unknown."""
    if has_key and isinstance(error, InDoubt | ConnectionLost):
        _log.warning("%s: %s", type(error).__name__, error)
        text = "the outcome is not known yet; repeat the request with the same idempotency key"
        return {"error": text, "code": "InDoubt"}, 503, {"Retry-After": str(http.RETRY_AFTER_S)}
    body, status, headers = http.answer(error)
    if has_key and status == 503:  # "nothing was changed" may be untrue of an earlier request with this key
        body["error"] = "the request could not be completed; repeat it with the same idempotency key"
    return body, status, headers
