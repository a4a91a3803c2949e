"""The interface between a table of the ledger and the code that replicates, stores, copies and checks it.

A table is a module in this package and an entry in TABLES. It defines

    commands   number in the log -> ``CommandKind``: a NamedTuple with its decoder and bounds, and the rule
               that applies it
    rows       the part that is stored in an SQL table of the same name, and how a row is written, read and checked
    fields     the part that is stored as JSON

The simulator compares it with a model of the same name in tools/sim/models.py, which shares no code with it.

A rule must be total (hazard H9), depend only on the commands before it, and be idempotent, because a node proposes a
batch again when it does not know whether the first attempt was committed. A rule notes every change in ``pending``,
which is stored in one commit with the applied index.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final, NamedTuple, Protocol, Self, TypeVar
from zlib import crc32

import msgpack

from raftcoord import limits
from raftcoord.errors import Halt, LocalProtocolError
from raftcoord.types import BranchesByTxid, TxId, received_txid

_pack = msgpack.Packer().pack
_unpackb = msgpack.unpackb


class Done(NamedTuple):
    """The result of most rules: whether the command changed anything."""

    changed: bool


CHANGED: Final = Done(True)
UNCHANGED: Final = Done(False)

# -- commands -----------------------------------------------------------------------------------------------------


class Command(Protocol):
    """A replicated command: a NamedTuple whose fields are what the log holds."""

    def __iter__(self) -> Iterator[Any]:
        """The fields in order."""

    def bounds_error(self, horizon_ms_max: int) -> str:
        """A message if a field is out of bounds, else "". Checked before a command is proposed, because a log entry
        cannot be undone.

        ``horizon_ms_max``: the latest time to which the horizon may move.
        """

    @classmethod
    def read(cls, row: tuple[Any, ...]) -> Self | None:
        """Decode a row of the log, whose first value is the number of the command.

        None: no release writes such a row.
        """


class CommandKind(NamedTuple):
    """A kind of command. ``rule(table, command, term, index)`` applies the one in the log entry at (term, index).

    ``since``: the first version of the cluster in which it may be proposed (version.py). If the table has rows, the
    larger ``since`` of the two counts.
    """

    type: type[Any]
    rule: Callable[[Any, Any, int, int], Any]
    since: int = 0


def out_of_bounds(command: Command) -> str:
    """The message of ``bounds_error`` for a field that is too long, too large or negative."""
    return f"a {type(command).__name__} with a field beyond its bound"


def unreadable(what: str) -> Halt:
    """The error for a log entry that this release cannot read."""
    return Halt(
        f"the log holds what this version cannot read: {what}. The log was written by a newer version of raftcoord; "
        "start this node with that version"
    )


def txid_of(raw: bytes) -> TxId:
    """The txid in a row. Raises Halt if it is invalid."""
    try:
        return received_txid(raw)
    except LocalProtocolError as error:
        raise unreadable(str(error)) from None


def are_strings(values: Any) -> bool:
    """Whether a field of a row is a list of strings."""
    if type(values) is not tuple:
        return False
    for value in values:  # noqa: SIM110  # faster than a generator, because most are empty
        if type(value) is not str:
            return False
    return True


def pairs_within(pairs: BranchesByTxid) -> bool:
    """Whether the numbers and names of the branches are within their limits."""
    return all(
        len(branches) <= limits.BRANCHES_MAX and all(len(branch) <= limits.NAME_LENGTH_MAX for branch in branches)
        for _, branches in pairs
    )


def pairs_of(rows: tuple[Any, ...]) -> BranchesByTxid:
    """The (txid, branches) pairs in a row. Raises Halt if they are malformed."""
    return tuple(_pair(row) for row in rows)


def _pair(row: Any) -> tuple[TxId, tuple[str, ...]]:
    if type(row) is tuple and len(row) == 2 and type(row[0]) is bytes and are_strings(row[1]):
        return txid_of(row[0]), row[1]
    raise unreadable("a malformed acknowledgement")


# -- what is stored -----------------------------------------------------------------------------------------------


class Many(NamedTuple):
    """For a table that is only partly in memory: the newest rows by key, and the ``pinned`` ones.

    ``pinned``: selects these, as SQL that begins with "WHERE" or "INDEXED BY"; ``forgettable``: an SQL condition for
    the rows that ``TableChange.forget_below`` may delete.
    """

    pinned: str
    forgettable: str


class Rows(NamedTuple):
    """How items are stored as rows of an SQL table, in node.db and in copies of the ledger.

    ``sql``: the exact text that creates the table; ``indexes``: name -> SQL, only in node.db; ``since``: as in
    CommandKind. ``columns``: the first ``keys`` of them are the key, and the last is a checksum.

    ``pack(item)``: the row; ``is_right(*row)``: whether its checksum matches; ``unpack(*row)``: the item of such a row,
    which may raise what msgpack raises; ``key``: the key columns for an item's key; ``called(*row)``: a name for the
    row in error messages.
    """

    sql: str
    columns: tuple[str, ...]
    keys: int
    pack: Callable[[Any], tuple[Any, ...]]
    is_right: Callable[..., bool]
    unpack: Callable[..., Any]
    key: Callable[[Any], tuple[bytes, ...]]
    called: Callable[..., str]
    since: int
    indexes: Mapping[str, str] = {}
    many: Many | None = None


def keyed_records(
    name: str,
    columns: tuple[str, ...],
    *,
    key: Callable[[Any], tuple[bytes, ...]],
    write: Callable[[Any], tuple[tuple[bytes, ...], Sequence[Any]]],
    read: Callable[..., Any],
    called: Callable[..., str],
    since: int,
) -> Rows:
    """Rows with a key and a record in MessagePack, which is enough for most tables.

    ``columns``: of the key. All but the last must have values of a fixed length, so that different keys have different
    checksums. ``write(item)``: key and fields; ``read(*key columns, fields)``: the item; ``called``: see Rows.
    """

    def crc(keys: tuple[bytes, ...], record: bytes) -> int:
        so_far = 0
        for part in keys:
            so_far = crc32(part, so_far)
        return crc32(record, so_far ^ len(keys[-1]))

    def pack(item: Any) -> tuple[Any, ...]:
        keys, fields = write(item)
        record = _pack(fields)
        return (*keys, record, crc(keys, record))

    primary = " BLOB PRIMARY KEY" if len(columns) == 1 else " BLOB"
    keyed = f", PRIMARY KEY({', '.join(columns)})" if len(columns) > 1 else ""
    made = ", ".join(f"{column}{primary}" for column in columns)
    return Rows(
        sql=f"CREATE TABLE {name}({made}, record BLOB NOT NULL, crc INTEGER NOT NULL{keyed}) WITHOUT ROWID",
        columns=(*columns, "record", "crc"),
        keys=len(columns),
        pack=pack,
        is_right=lambda *row: crc(row[:-2], row[-2]) == row[-1],
        unpack=lambda *row: read(*row[:-2], _unpackb(row[-2], use_list=False)),
        key=key,
        called=called,
        since=since,
    )


def hex_of(txid: object) -> str:
    """A txid in an error message, or the damaged value instead of it."""
    return txid.hex() if isinstance(txid, bytes) else repr(txid)


def _as_it_is(value: Any) -> Any:
    return value


class TableField(NamedTuple):
    """A value that is stored outside the rows. ``default``: its value before any command, the same in every release.

    ``write``, ``read``: convert to JSON and back; ``read`` raises ValueError for an invalid value. ``epoch``: for a
    long value that seldom changes. It then has its own row in node.db, while the others are written with every commit.
    ``epoch`` gives each version of the value a number, from 1. Every commit stores that number, so a lost or outdated
    row is detected.
    """

    default: Any
    epoch: Callable[[Any], int] | None = None
    write: Callable[[Any], Any] = _as_it_is
    read: Callable[[Any], Any] = _as_it_is


def _nothing_older(key: Any) -> Any:
    return None


@dataclass(frozen=True, slots=True)
class Part:
    """The stored part of one table. If it has ``Many``: the rows from ``floor`` on, and the pinned ones.

    ``older``: reads any stored item by its key; None if there is none. It must include every change that was reported
    with ``stored``.
    """

    fields: Mapping[str, Any] = field(default_factory=dict)
    rows: Sequence[Any] = ()
    floor: bytes = b""
    older: Callable[[Any], Any] = field(default=_nothing_older, compare=False)


EMPTY: Final = Part()


@dataclass(slots=True)
class TableChange:
    """Changes of one table, stored in one commit in this order: ``before``, deletes, puts, forget_below.

    ``puts``: items by key; ``deletes``: keys; ``forget_below``: delete the forgettable rows below this key;
    ``fields``: new values.
    """

    puts: dict[Any, Any] = field(default_factory=dict)
    deletes: dict[Any, None] = field(default_factory=dict)
    forget_below: bytes | None = None
    fields: dict[str, Any] = field(default_factory=dict)
    before: TableChange | None = None

    @property
    def count(self) -> int:
        """The number of changes."""
        others = (self.forget_below is not None) + (self.before is not None)
        return len(self.puts) + len(self.deletes) + len(self.fields) + others


Changes = Mapping[str, TableChange]
"""By table name. Tables without a change are omitted."""

NO_CHANGES: Final[Changes] = {}

# -- the table ----------------------------------------------------------------------------------------------------

T = TypeVar("T", bound="Table")


class Tables(Protocol):
    """The ledger as a table sees it: in ``__init__`` only the tables before it in TABLES, in a rule all of them."""

    def __getitem__(self, table: type[T]) -> T:
        """The table of this class."""

    def __iter__(self) -> Iterator[Table]:
        """All tables."""


class Table:
    """Base class of the tables; see the module. ``stored``: the initial content."""

    name: ClassVar[str]
    commands: ClassVar[dict[int, CommandKind]] = {}
    rows: ClassVar[Rows | None] = None
    fields: ClassVar[dict[str, TableField]] = {}

    def __init__(self, ledger: Tables, stored: Part) -> None:
        self.ledger = ledger
        self.pending = TableChange()

    def take_change(self) -> TableChange:
        """The changes since the last call."""
        taken, self.pending = self.pending, TableChange()
        return taken

    def stored(self, change: TableChange) -> None:
        """Report that ``change`` is on disk, so that ``Part.older`` includes it."""

    def forget_before(self, bound: bytes) -> None:
        """Forget what is finished and belongs to txids below ``bound``, because the horizon has moved."""

    def shed(self, stored_index: int, rows_max: int) -> None:
        """Free memory. Every change up to log index ``stored_index`` is on disk.

        If a table with ``Many`` has more than ``rows_max`` rows in memory, it keeps half of that number.
        """

    @classmethod
    def check_change(cls, before: Mapping[str, Any], change: TableChange) -> None:
        """Raise Halt if ``change`` must not follow a state with the fields ``before``.

        That would be a bug in a rule.
        """
