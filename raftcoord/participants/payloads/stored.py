"""Serializes a prepared branch's payload and result, so that the second phase sees the same values as the first.

The text in raftcoord_branches has up to four parts, separated by colons. Each is MessagePack in hex digits, or empty:

    sent            the payload as the client sent it
    result          the result as the client gets it
    typed payload   a snapshot of the instance of the class ``payload``, with its generated defaults
    typed result    a snapshot of the result, if it has other types than plain values

If a text has only the first two parts, its typed payload is validated again.
values/typed.py describes the snapshots.

If a typed payload has values of unsupported types, a second snapshot (values/generated.py) replaces the class name in
the first.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple, Self

import msgpack

from raftcoord.api.payloads import compute_digest
from raftcoord.types import Payload
from raftcoord.values.generated import PayloadRestorer, fill_placeholders
from raftcoord.values.plain import EXACT_LEAVES
from raftcoord.values.removed_fields import check_removed, watch_payload
from raftcoord.values.typed import Restorer, SnapshotEncoder

_SEPARATOR: Final = ":"
_UNREADABLE_SHOWN_MAX: Final = 1 << 20


class StoredBranch(NamedTuple):
    """A branch's serialized payload and result; see the module docstring for the fields."""

    sent: str
    result: str = ""
    typed_payload: str = ""
    typed_result: str = ""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Split the stored ``text`` into its fields."""
        return cls(*text.split(_SEPARATOR))

    @property
    def text(self) -> str:
        """The serialized form that is stored in the database."""
        return _SEPARATOR.join(self).rstrip(_SEPARATOR)

    @classmethod
    def from_payload(cls, payload: Payload) -> Self:
        return cls(_encode(payload))

    def with_typed_payload(self, payload: object, read: Callable[[Payload], Any]) -> Self:
        """Return a copy that includes a snapshot of the typed ``payload``, which ``read`` has returned."""
        encoder = SnapshotEncoder(is_payload=True, describes_fields=True)
        text = _encode(snapshot := encoder.encode(payload))
        if encoder.omitted and snapshot[0] == "instance":
            fill_placeholders(type(payload), encoder.omitted, lambda: read(self.sent_payload()))
            text = _encode(["instance", snapshot[2:], *_decode(text)[2:]])
        return type(self)(self.sent, self.result, text, self.typed_result)

    def with_result(self, returned: object, result: Payload) -> Self:
        """Return a copy that stores the function's return value ``returned`` and its wire form ``result``.

        Raises LocalProtocolError if the value cannot be serialized.
        """
        typed = ""
        if not _is_plain(returned):
            typed = _encode(SnapshotEncoder(is_payload=False, describes_fields=True).encode(returned))
        return type(self)(self.sent, _encode(result), self.typed_payload, typed)

    def has_payload(self, payload: Payload) -> bool:
        """Return whether ``payload`` equals the payload that the client sent, ignoring key order."""
        return compute_digest(self.sent_payload()) == compute_digest(payload)

    def sent_payload(self) -> Payload:
        """Return a new copy of the payload as the client sent it."""
        return _decode(self.sent)

    def plain_result(self) -> Payload:
        """Return the result for the client, or None."""
        return _decode(self.result) if self.result else None

    def payload(self, kind: type | None, read: Callable[[Payload], Any]) -> Any:
        """Rebuild the payload that the first-phase function received.

        ``read`` converts a raw payload to the class ``kind``. Raises DoesNotFit or VoteNo if the stored data no longer
        matches that class.
        """
        if kind is None or not self.typed_payload:
            return read(self.sent_payload())
        validated: list[Any] = []

        def validate_once() -> Any:
            if not validated:
                validated.append(read(self.sent_payload()))
            return validated[0]

        match _decode(self.typed_payload):
            case ["instance", list(state), *_]:
                restorer: Restorer = PayloadRestorer(kind, watch_payload(state, self.sent_payload))
                return restorer.restore_instance(kind, state, validate_once)
            case ["instance", _, *state]:
                restorer = Restorer(on_removed=watch_payload(state, self.sent_payload))
                return restorer.restore_instance(kind, state, validate_once)
        return validate_once()

    def decode_return_value(self) -> Any:
        """Return a copy of the first phase's return value. Raises DoesNotFit."""
        if not self.typed_result:
            return self.plain_result()
        restorer = Restorer(on_removed=check_removed)
        return restorer.restore(_decode(self.typed_result), None)


def decode_for_operator(text: str) -> dict[str, Any]:
    """Return a stored branch's ``payload`` and ``result``. A damaged row must not hide the other branches."""
    try:
        stored = StoredBranch.parse(text)
        return {"payload": stored.sent_payload(), "result": stored.plain_result()}
    except ValueError, TypeError, RecursionError, msgpack.UnpackException:
        return {"payload": {"unreadable": text[:_UNREADABLE_SHOWN_MAX]}, "result": None}


def _encode(value: Payload) -> str:
    return bytes.hex(msgpack.Packer(buf_size=1024).pack(value))


def _decode(text: str) -> Payload:
    return msgpack.unpackb(bytes.fromhex(text), strict_map_key=True)


def _is_plain(value: Any) -> bool:
    """Return whether MessagePack restores ``value`` with the same types."""
    if type(value) is dict:
        return all(type(key) is str and _is_plain(each) for key, each in value.items())
    return all(map(_is_plain, value)) if type(value) is list else type(value) in EXACT_LEAVES
