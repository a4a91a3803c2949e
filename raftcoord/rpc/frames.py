"""Converts between bytes and messages.

    frame        = length (4 bytes, big-endian, of the body) body
    body         = MessagePack of one message
    request      = [0, id, method, params]        id: 0 to 2**32-1; method: text; params: array
    response     = [1, id, error, result]         error: nil, or [code, message, detail]: text, text, map
    notification = [2, method, params]

For any input, the reader returns well-formed messages or raises RemoteProtocolError, and it holds no more memory than
one frame. Texts are UTF-8, map keys are texts, and extension types are rejected.

``check_shape`` limits the items and the nesting of a frame before it is unpacked. A parser creates an object for every
item, and reserves room for every item that a header announces. So a frame of 2 MiB could take a hundred times as much
memory, and seconds of time.
"""

import struct
import threading
from collections.abc import Callable, Iterable
from typing import Any, Final, NoReturn

import msgpack

from raftcoord import limits
from raftcoord.errors import LocalProtocolError, RemoteProtocolError

REQUEST: Final = 0
RESPONSE: Final = 1
NOTIFICATION: Final = 2

ID_MAX: Final = (1 << 32) - 1

Message = list[Any]

_MSGPACK_ERRORS: Final = (TypeError, ValueError, OverflowError, RecursionError, MemoryError, msgpack.UnpackException)
"""The exceptions that msgpack raises for values that it cannot pack or unpack.

StackError and ExtraData are subclasses of these. Other exceptions are not caught, because they may come from a signal
handler.
"""

_HEADER: Final = struct.Struct(">I")
_HEADER_BYTES: Final = _HEADER.size
_pack_id: Final = _HEADER.pack
_unpack_header: Final = _HEADER.unpack_from
_REQUEST_HEAD_BYTES: Final = 32
"""Enough for the array header, the kind and the id of a request."""
_TLS_PREFIX: Final = 0x1603
"""The first two bytes of a TLS client (RFC 8446 section 5.1). As a length, they would mean 369 MB."""
_TLS_MISMATCH_MESSAGE: Final = (
    "it speaks TLS, and this end plain text; use the same cluster.yaml, with 'tls:' or without, on both ends"
)
_unpackb: Final = msgpack.unpackb


class FrameReader:
    """An incremental frame parser. It stops at a malformed frame, because the next frame boundary is then unknown.

    ``max_bytes`` limits the frame size and may change between frames. For ``items_max``, see ``check_shape``.
    """

    __slots__ = ("_skipped_bytes", "buffer", "fault", "given", "items_max", "max_bytes")

    def __init__(self, max_bytes: int, items_max: int = limits.FRAME_ITEMS_MAX) -> None:
        self.max_bytes = max_bytes
        self.items_max = items_max
        self.fault = ""
        """The parse error that stopped the reader, or "". The malformed frame is discarded."""
        self.given = 0
        """The number of frames that were returned or skipped so far."""
        self.buffer: Final = bytearray()
        """The bytes that were not returned as messages."""
        self._skipped_bytes = 0  # what is still to come of a frame that was skipped

    def feed(self, data: bytes) -> None:
        """Add received data. It may be split at any point."""
        if self.fault:
            return
        if skipped := self._skipped_bytes:
            self._skipped_bytes = max(0, skipped - len(data))
            data = data[skipped:]
        self.buffer.extend(data)

    def next(self) -> Message | None:
        """Return the next message, or None if its frame is incomplete or a parse error has occurred."""
        messages, _ = self.read(1)
        return messages[0] if messages else None

    def read(self, room: int) -> tuple[list[Message], list[int]]:
        """Parse buffered messages until their total cost reaches ``room``, and return them with their costs.

        A message costs 1, plus 1 per KiB. Parsing also stops at an incomplete frame, or at a malformed one, which sets
        ``fault``.
        """
        held, at, limit = self.buffer, 0, self.max_bytes
        messages: list[Message] = []
        costs: list[int] = []
        while room > 0:
            body = at + _HEADER_BYTES
            if len(held) < body:
                break
            (length,) = _unpack_header(held, at)
            end = body + length
            if length > limit:
                is_tls = length >> 16 == _TLS_PREFIX
                self._set_parse_error(
                    _TLS_MISMATCH_MESSAGE if is_tls else f"a frame of {length} bytes: at most {limit} are allowed here"
                )
                return messages, costs
            if len(held) < end:
                break
            try:
                messages.append(decode(held[body:end], self.items_max))
            except RemoteProtocolError as error:
                self._set_parse_error(str(error))
                return messages, costs
            at = end
            cost = 1 + (length >> 10)
            costs.append(cost)
            room -= cost
        del held[:at]  # a bytearray only moves its start
        self.given += len(messages)
        return messages, costs

    def peek_request_id(self) -> int | None:
        """Return the id of the next frame if it is an incomplete request, and otherwise None."""
        if not self._count_missing_bytes():
            return None
        unpacker = msgpack.Unpacker(max_buffer_size=_REQUEST_HEAD_BYTES)
        unpacker.feed(self.buffer[_HEADER_BYTES : _HEADER_BYTES + _REQUEST_HEAD_BYTES])
        try:
            length = unpacker.read_array_header()
            kind = unpacker.unpack()
            request_id = unpacker.unpack()
        except _MSGPACK_ERRORS:
            return None
        is_request = length == 4 and type(kind) is int and kind == REQUEST
        return request_id if is_request and type(request_id) is int and 0 <= request_id <= ID_MAX else None

    def skip_frame(self) -> None:
        """Discard the next frame, which must be incomplete, including the part that has yet to arrive."""
        self._skipped_bytes = self._count_missing_bytes()
        self.given += 1
        self.buffer.clear()

    def _count_missing_bytes(self) -> int:
        """Return how many bytes of the next frame have not arrived, or 0 if its length is unknown or too large."""
        if len(self.buffer) < _HEADER_BYTES:
            return 0
        length: int = _unpack_header(self.buffer)[0]
        return 0 if length > self.max_bytes else max(0, _HEADER_BYTES + length - len(self.buffer))

    def _set_parse_error(self, why: str) -> None:
        self.fault = why
        self.buffer.clear()


def decode(body: bytes | bytearray, items_max: int = limits.FRAME_ITEMS_MAX) -> Message:
    """Return the message in the body of a frame. Raises RemoteProtocolError if it is malformed."""
    if len(body) > limits.FRAME_NESTING_MAX:
        check_shape(body, items_max)
    try:
        message = _unpackb(
            body,
            raw=False,
            strict_map_key=True,
            max_array_len=items_max,
            max_map_len=items_max,
            max_ext_len=0,
            object_hook=_check_text_keys,
            ext_hook=_reject_extension,
        )
    except _MSGPACK_ERRORS as error:
        raise RemoteProtocolError(f"a frame that is not MessagePack ({type(error).__name__}: {error})") from None
    if type(message) is list and len(message) == 4:
        kind, request_id, third, fourth = message
        if type(kind) is int and type(request_id) is int and 0 <= request_id <= ID_MAX:
            if kind == REQUEST and type(third) is str and type(fourth) is list:
                return message
            if kind == RESPONSE and (third is None or _is_error_triple(third)):
                return message
    elif type(message) is list and len(message) == 3:
        kind, method, params = message
        if type(kind) is int and kind == NOTIFICATION and type(method) is str and type(params) is list:
            return message
    raise RemoteProtocolError("a frame that is neither a request, a response nor a notification")


def encode(message: tuple[Any, ...], pack: Callable[[Any], bytes], max_bytes: int) -> bytes:
    """Return the frame for ``message``.

    ``pack`` comes from ``get_packer()``. Raises LocalProtocolError if it cannot be packed or is too long.
    """
    try:
        body = pack(message)
    except _MSGPACK_ERRORS as error:
        raise LocalProtocolError(
            f"this cannot be sent: {error}; send None, bool, int (64 bits), float, str, "
            "bytes, and lists and str-keyed dicts of them"
        ) from None
    length = len(body)
    if length > max_bytes:
        raise LocalProtocolError(f"a message of {length} bytes: at most {max_bytes} are allowed; send less at a time")
    return length.to_bytes(_HEADER_BYTES, "big") + body


def encode_responses(request_ids: Iterable[int], result: bytes) -> bytes:
    """Return the frames that answer these requests with the same packed result."""
    head = _HEADER.pack(8 + len(result)) + b"\x94\x01\xce"  # response prefix for a four-byte id
    tail = b"\xc0" + result
    return b"".join([head + _pack_id(request_id) + tail for request_id in request_ids])


class _ThreadPacker(threading.local):
    """One Packer for each thread, because it has a large buffer and is not thread-safe."""

    def __init__(self) -> None:
        self.pack: Callable[[Any], bytes] = msgpack.Packer(use_bin_type=True, autoreset=True).pack


_packer: Final = _ThreadPacker()


def get_packer() -> Callable[[Any], bytes]:
    """Return the MessagePack packer of this thread."""
    return _packer.pack


def copy_value(value: Any) -> Any:
    """Return ``value`` as its receiver would decode it. Unlike ``deepcopy``, this works for every valid payload."""
    return _unpackb(_packer.pack(value), raw=False)


def _is_error_triple(value: Any) -> bool:
    return (
        type(value) is list
        and len(value) == 3
        and type(value[0]) is str
        and type(value[1]) is str
        and type(value[2]) is dict
    )


def _check_text_keys(value: dict[Any, Any]) -> dict[Any, Any]:
    for key in value:
        if type(key) is not str:
            raise RemoteProtocolError("a frame with a map key that is not text")
    return value


def _reject_extension(code: int, _data: bytes) -> NoReturn:
    raise RemoteProtocolError(f"a frame with MessagePack extension type {code}, which raftcoord does not use")


_CONTAINER_TAGS: Final = bytes((*range(0x80, 0xA0), 0xDC, 0xDD, 0xDE, 0xDF))  # first bytes of arrays and maps


def _get_scalar_size(first: int) -> int:
    """Return the size of a fixed-size scalar with this first byte, or 0 for any other type."""
    if first < 0x80 or first >= 0xE0 or first in (0xC0, 0xC2, 0xC3):
        return 1
    if 0xA0 <= first < 0xC0:
        return 1 + (first & 0x1F)
    return {0xCA: 5, 0xCB: 9, 0xCC: 2, 0xCD: 3, 0xCE: 5, 0xCF: 9, 0xD0: 2, 0xD1: 3, 0xD2: 5, 0xD3: 9}.get(first, 0)


_SCALAR_SIZES: Final = tuple(map(_get_scalar_size, range(256)))
_LENGTH_WIDTHS: Final = {
    0xC4: 1,
    0xC5: 2,
    0xC6: 4,
    0xD9: 1,
    0xDA: 2,
    0xDB: 4,
}  # width of the length field of a bin or str
_CONTAINER_HEADERS: Final = {
    0xDC: (2, 1),
    0xDD: (4, 1),
    0xDE: (2, 2),
    0xDF: (4, 2),
}  # (width of the count, items per element)


def check_shape(body: bytes | bytearray, items_max: int) -> None:
    """Raise RemoteProtocolError if ``body`` has more than ``items_max`` items or nests deeper than FRAME_NESTING_MAX.

    The MessagePack data is scanned without being unpacked, and is also rejected if the scan finds it malformed. The
    scan is skipped if ``body`` has too few bytes or container tags to exceed the limits.
    """
    length = len(body)
    if length <= limits.FRAME_NESTING_MAX:
        return
    if length <= items_max and length - len(body.translate(None, _CONTAINER_TAGS)) <= limits.FRAME_NESTING_MAX:
        return
    _scan_items(body, length, items_max)


def _scan_items(body: bytes | bytearray, end: int, items_max: int) -> None:
    at, items, left = 0, 1, 1
    outer: list[int] = []
    while True:
        while left == 0:
            if not outer:
                if at != end:
                    _raise_invalid_frame("that is not MessagePack (it ends elsewhere)")
                return
            left = outer.pop()
        if at >= end:
            _raise_invalid_frame("that is not MessagePack (it ends too soon)")
        left -= 1
        first = body[at]
        step = _SCALAR_SIZES[first]
        if step:
            at += step
            continue
        if first < 0xA0:
            count = first & 0x0F if first >= 0x90 else (first & 0x0F) * 2
            at += 1
        elif first in _LENGTH_WIDTHS:
            width = _LENGTH_WIDTHS[first]
            at += 1 + width + int.from_bytes(body[at + 1 : at + 1 + width], "big")
            continue
        elif first in _CONTAINER_HEADERS:
            width, each = _CONTAINER_HEADERS[first]
            count = int.from_bytes(body[at + 1 : at + 1 + width], "big") * each
            at += 1 + width
        else:
            _raise_invalid_frame("that is not MessagePack, or has an extension type")
        items += count
        if items > items_max:
            _raise_invalid_frame(f"of more than {items_max} items: send less at a time")
        outer.append(left)
        left = count
        if len(outer) > limits.FRAME_NESTING_MAX:
            _raise_invalid_frame(f"that is nested deeper than {limits.FRAME_NESTING_MAX} levels")


def _raise_invalid_frame(what: str) -> NoReturn:
    raise RemoteProtocolError(f"a frame {what}")
