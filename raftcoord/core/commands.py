"""The codec of log entries, for the commands of all tables.

An entry carries a batch: everything that one node proposed in one tick.

    entry   = [FORMAT, origin, boot, seq, [command, ...]]
    command = [kind, field, ...]                          the fields of the NamedTuple, in order

``origin``, ``boot`` and ``seq`` identify the batch: the id of the node that proposed it (0 while a new node has none),
a random number of 63 bits that the node made when it started, and a counter. A node that applies an entry of its own
answers the callers that wait for it. An entry without commands is a read barrier.

If a committed entry cannot be decoded, a newer release wrote it or it is damaged. The node halts: if one node skipped
an entry that another one applied, their ledgers would diverge (hazard H9). Every command is idempotent, so a node may
propose a batch again when it does not know whether the first attempt was committed.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, NoReturn

import msgpack

from raftcoord.core.ledger import TABLES
from raftcoord.core.tables.decisions import DECIDE_NUMBER, Decide
from raftcoord.core.tables.locks import Acquire
from raftcoord.core.tables.table import Command, unreadable_entry_error
from raftcoord.core.tables.version import KEPT_LOCKS_VERSION, NEWEST, OLDEST, RESULTS_VERSION
from raftcoord.errors import LocalProtocolError, NotYet, check

FORMAT: Final = 1

KINDS: Final[dict[int, type[Command]]] = {
    number: kind.type for number, kind in sorted(pair for table in TABLES for pair in table.commands.items())
}
"""Command classes, keyed by their type code in log entries. Code 8 was never used."""
check(len(KINDS) == sum(len(table.commands) for table in TABLES), "two commands have one number")
_TYPE_CODES: Final[dict[type[Command], int]] = {kind: number for number, kind in KINDS.items()}

MIN_VERSION_BY_COMMAND: Final[dict[type[Command], int]] = {
    kind.type: since
    for table in TABLES
    for kind in table.commands.values()
    if (since := max(kind.since, table.rows.since if table.rows else 0)) > OLDEST
}
"""The minimum cluster version of each command that needs more than OLDEST."""
check(
    max(MIN_VERSION_BY_COMMAND.values()) <= NEWEST,
    "a command or a table is of a later version than this release writes",
)


def check_version(command: Command, version: int) -> None:
    """Raise NotYet if ``command`` requires a higher cluster version than ``version``."""
    since = MIN_VERSION_BY_COMMAND.get(type(command), 0)
    if type(command) is Acquire and command.txid is not None:
        since = KEPT_LOCKS_VERSION
    elif type(command) is Decide and command.results is not None:
        since = RESULTS_VERSION
    if since > version:
        raise NotYet(
            f"this needs version {since} of the cluster, which has {version}; nothing was attempted. "
            "When every node runs this release and is to stay with it, run "
            "`raftcoord upgrade`"
        )


_packb = msgpack.Packer(use_bin_type=True, autoreset=True).pack


def encode_command(command: Command) -> bytes:
    """Encode one command as MessagePack.

    Commands are encoded when they are proposed, so that the size of a batch is always known. Trailing None fields are
    omitted, because most decisions have no digest and no cause.
    """
    row = (_TYPE_CODES[type(command)], *command)
    end = len(row)
    while row[end - 1] is None:
        end -= 1
    return _packb(row[:end])  # type: ignore[no-any-return]


def encode_decisions(commands: Sequence[Decide]) -> bytes:
    """Encode up to 65535 decisions without optional fields, in the same format as ``encode_command``."""
    rows = [(DECIDE_NUMBER, *command[:6]) for command in commands]
    return _packb(rows)[len(_encode_array_header(len(rows))) :]  # type: ignore[no-any-return]


def encode_entry(origin: int, boot: int, seq: int, encoded: Sequence[bytes], count: int | None = None) -> bytes:
    """Build a log entry from encoded commands. Pass ``count`` if some items of ``encoded`` hold several commands."""
    head = _packb((FORMAT, origin, boot, seq))
    return b"".join((b"\x95", head[1:], _encode_array_header(len(encoded) if count is None else count), *encoded))


def _encode_array_header(length: int) -> bytes:
    if length < 16:
        return bytes((0x90 | length,))
    if length < 1 << 16:
        return b"\xdc" + length.to_bytes(2, "big")
    raise LocalProtocolError(f"an entry of {length} commands: at most 65535 fit; propose fewer at a time")


class RawEntry(NamedTuple):
    """An entry whose header is decoded and whose commands are not."""

    origin: int
    boot: int
    seq: int
    rows: tuple[Any, ...]

    def commands(self) -> tuple[Command, ...]:
        """Decode the commands. Raises Halt if one is malformed or of an unknown kind."""
        return tuple([_decode_command(row) for row in self.rows])


def decode_entry_header(data: bytes, items_max: int = (1 << 16) - 1) -> RawEntry:
    """Decode an entry's header. Raises Halt if ``data`` is malformed or has an unknown format.

    ``items_max`` limits the length of every array, including nested ones. The parser allocates memory for an array's
    declared length before it reads the items.
    """
    try:
        value = msgpack.unpackb(
            data,
            use_list=False,
            strict_map_key=True,
            object_hook=_reject_map,
            max_array_len=items_max,
            max_map_len=0,
            max_ext_len=0,
        )
    except Exception as error:
        raise unreadable_entry_error(f"not MessagePack ({error})") from None
    match value:
        case (int(form), *_) if form != FORMAT:
            raise unreadable_entry_error(f"entry format {form}, this version reads {FORMAT}")
        case (int(), int(origin), int(boot), int(seq), tuple(rows)):
            return RawEntry(origin, boot, seq, rows)
    raise unreadable_entry_error("not an entry")


def _reject_map(_: object) -> NoReturn:
    raise ValueError("it has a map, and commands have none")


def _decode_command(row: Any) -> Command:
    if type(row) is not tuple or not row or type(row[0]) is not int:
        raise unreadable_entry_error("an item that is not a command")
    read = _READERS.get(row[0])
    if read is None:
        raise unreadable_entry_error(f"command kind {row[0]}")
    command = read(row)
    if command is None:  # the row is not quoted: repr() of a row nested a thousand levels deep raises RecursionError
        raise unreadable_entry_error(f"a malformed command of kind {row[0]}")
    return command


_READERS: Final[dict[int, Callable[[tuple[Any, ...]], Command | None]]] = {
    number: kind.read for number, kind in KINDS.items()
}
