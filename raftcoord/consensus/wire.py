"""The format of messages between nodes (hazards H8 and H15).

A message is a MessagePack array that begins with the number of its kind. ``decode`` checks every field and raises
RemoteProtocolError for anything else, so the code that handles a message can rely on its types.

    1 append_entries     term, commit_index, prevLogIdx, prevLogTerm, [[data, index, term], ...]
    2 next_node_idx      term, next_node_idx, reset, success
    3 request_vote       term, last_log_index, last_log_term
    4 response_vote      term
    5 pre_vote           term, last_log_index, last_log_term
    6 pre_vote_reply     term, asked, granted
    7 propose            [entry, ...]: entries for the leader to append, as made by ``commands.encode_entry``
    8 resignation        term, successor

The group handles ``propose``, and its engine handles the others.
"""

from typing import Any, Final, NoReturn

from raftcoord.consensus.engine import NUMBER_MAX, Message
from raftcoord.errors import RemoteProtocolError
from raftcoord.storage.records import Entry

_LAYOUT_BY_NAME: Final[dict[str, tuple[int, tuple[str, ...]]]] = {
    "append_entries": (1, ("term", "commit_index", "prevLogIdx", "prevLogTerm", "entries")),
    "next_node_idx": (2, ("term", "next_node_idx", "reset", "success")),
    "request_vote": (3, ("term", "last_log_index", "last_log_term")),
    "response_vote": (4, ("term",)),
    "pre_vote": (5, ("term", "last_log_index", "last_log_term")),
    "pre_vote_reply": (6, ("term", "asked", "granted")),
    "propose": (7, ("entries",)),
    "resignation": (8, ("term", "successor")),
}
_LAYOUT_BY_KIND: Final = {kind: (name, fields) for name, (kind, fields) in _LAYOUT_BY_NAME.items()}
_BOOLEAN_FIELDS: Final = frozenset({"reset", "success", "granted"})


def encode(message: Message) -> list[Any]:
    """Return the array to pack for ``message``."""
    kind, fields = _LAYOUT_BY_NAME[message["type"]]
    return [kind, *map(message.__getitem__, fields)]


def decode(row: Any) -> Message:
    """Return the message in ``row``, an unpacked array. Raises RemoteProtocolError if it is malformed."""
    if not isinstance(row, list) or not row or type(row[0]) is not int or row[0] not in _LAYOUT_BY_KIND:
        _raise_protocol_error("a message of an unknown kind")
    name, fields = _LAYOUT_BY_KIND[row[0]]
    if len(row) != len(fields) + 1:
        _raise_protocol_error(f"{name} with {len(row) - 1} fields instead of {len(fields)}")
    message: Message = dict(zip(fields, row[1:], strict=True), type=name)
    _validate_fields(message, fields)
    if name == "append_entries":
        _check_sequence(message)
    return message


def size_of(message: Message) -> int:
    """Return the total size of the entries in ``message``, in bytes."""
    match message["type"]:
        case "append_entries":
            return sum([len(data) for data, _, _ in message["entries"]])
        case "propose":
            return sum(map(len, message["entries"]))
    return 0


def is_heartbeat(message: Message) -> bool:
    """Return whether ``message`` is an append_entries or its response, which serve as heartbeats."""
    return message["type"] in ("append_entries", "next_node_idx")


def _validate_fields(message: Message, fields: tuple[str, ...]) -> None:
    for field in fields:
        value = message[field]
        if field == "entries":
            message[field] = _decode_entries(message["type"], value)
        elif field in _BOOLEAN_FIELDS:
            if type(value) is not bool:
                _raise_protocol_error(f"{message['type']} whose {field} is not true or false")
        elif type(value) is not int or not 0 <= value <= NUMBER_MAX:
            _raise_protocol_error(f"{message['type']} whose {field} is not a number from 0 to 2^63-1")


def _decode_entries(name: str, rows: Any) -> list[Any]:
    if not isinstance(rows, list):
        _raise_protocol_error(f"{name} whose entries are not a list")
    if name == "append_entries":
        return [_decode_entry(row) for row in rows]
    if not all(type(entry) is bytes for entry in rows):
        _raise_protocol_error(f"{name} with a malformed entry")
    return rows


def _decode_entry(row: Any) -> Entry:
    match row:
        case [bytes(data), int(index), int(term)] if (
            type(index) is type(term) is int and 0 < index <= NUMBER_MAX and 0 <= term <= NUMBER_MAX
        ):
            return Entry(data, index, term)
    _raise_protocol_error("append_entries with a malformed entry")


def _check_sequence(message: Message) -> None:
    index, term = message["prevLogIdx"], message["prevLogTerm"]
    for _, entry_index, entry_term in message["entries"]:
        if entry_index != index + 1 or not term <= entry_term <= message["term"]:
            _raise_protocol_error("append_entries whose entries do not follow each other")
        index, term = entry_index, entry_term


def _raise_protocol_error(what: str) -> NoReturn:
    raise RemoteProtocolError(f"a peer sent {what}; run the same raftcoord release on every node")
