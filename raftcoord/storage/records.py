"""Rows of the meta table and their checksums. Each ledger table defines its own rows.

One CRC-32 covers everything that matters in a row, so a change is detected, and so is a row that was moved to another
key. This detects accidents, not attacks: a program that can write the file can also compute a checksum.
"""

import json
import struct
from collections.abc import Mapping
from typing import Any, Final, NamedTuple
from zlib import crc32

import msgpack

from raftcoord.core.ledger import TABLES
from raftcoord.core.tables.members import ClusterMembers
from raftcoord.core.tables.table import TableField
from raftcoord.storage.schema import meta_crc

INDEX_MAX: Final = (1 << 63) - 1
"""The largest log index and term. SQLite's INTEGER is signed and has 64 bits."""

DECODE_ERRORS: Final = (
    TypeError,
    ValueError,
    KeyError,
    IndexError,
    OverflowError,
    struct.error,
    msgpack.UnpackException,
)
"""The exceptions that decoding a damaged value may raise here. Callers convert them to a CorruptionError."""

_LOG_KEY: Final = struct.Struct(">QQ")


class Entry(NamedTuple):
    """An entry of the Raft log: on the wire, in memory and in the journal. ``index`` starts at 1, ``term`` at 0.

    The first byte of ``data`` is the kind of the entry (consensus/engine.py). The order of the fields is PySyncObj's.
    """

    data: bytes
    index: int  # type: ignore[assignment]
    term: int


class Identity(NamedTuple):
    """The node that owns a data directory. It never changes, and ``uuid`` is generated when node.db is created."""

    cluster_name: str
    node: str
    uuid: bytes


class LogBase(NamedTuple):
    """The position (``index``, ``term``) at which the log was last reset, for example by a snapshot.

    Journal batches up to number ``since`` predate the reset, and their entries are ignored.
    """

    since: int
    index: int  # type: ignore[assignment]
    term: int


class NodeState(NamedTuple):
    """The 'state' row of the meta table, which may change with every commit.

    Attributes:
        writes: The number of synced commits.
        base: See LogBase.
        first: The first log index.
        segment: The oldest journal segment that is still needed.
        batch: The journal's last batch at commit time.
        peers: Hex identities of the known peers, keyed by name.
        epochs: The epoch of each value with its own row (OWN_ROWS, JOINED), or 0 if the row is absent. This
            distinguishes a lost row from data of a release that had no such rows.
        fields: The fields of the ledger tables.
        moved: The last commit that was checkpointed from node.db-wal into node.db.
    """

    writes: int
    base: LogBase
    first: int
    segment: int
    batch: int
    applied_index: int
    applied_term: int
    peers: Mapping[str, str]
    epochs: Mapping[str, int]
    fields: Mapping[str, Any]
    moved: int = 0

    @property
    def cluster(self) -> str:
        """The cluster's id; "" before the cluster is founded."""
        return str(self.fields["cluster"])


class SnapshotHead(NamedTuple):
    """The meta row 'snapshot': the cluster, the last applied entry, and the ``fields`` of all tables."""

    cluster_name: str
    index: int  # type: ignore[assignment]
    term: int
    fields: Mapping[str, Any]

    @property
    def cluster(self) -> str:
        """The cluster's id; "" before the cluster is founded."""
        return str(self.fields["cluster"])


FIELDS: Final[Mapping[str, TableField]] = {name: field for table in TABLES for name, field in table.fields.items()}
"""The fields of all tables."""
STATE_FIELDS: Final = {name: field for name, field in FIELDS.items() if field.epoch is None}
OWN_ROWS: Final = {name: field for name, field in FIELDS.items() if field.epoch is not None}
"""Fields stored in the 'state' meta row, and fields stored in separate meta rows."""
JOINED: Final = "joined"
"""The key of the meta row that stores the membership with which this node joined.

A peer reports that membership before the node's own log contains one.
"""

_META_ROWS: Final = {**OWN_ROWS, JOINED: ClusterMembers.fields["members"]}
INITIAL_FIELDS: Final = {name: field.default for name, field in FIELDS.items()}
"""The fields of an empty ledger."""


def log_crc(index: int, term: int, data: bytes) -> int:
    """Return the checksum of a log entry."""
    return crc32(data, crc32(_LOG_KEY.pack(index, term)))


def _meta_row(key: str, value: object) -> tuple[str, bytes, int]:
    """Return (key, value, crc). The value is JSON, which is human-readable and preserves integers exactly."""
    text = json.dumps(value).encode()
    return key, text, meta_crc(key, text)


def identity_row(identity: Identity) -> tuple[str, bytes, int]:
    return _meta_row("identity", {**identity._asdict(), "uuid": identity.uuid.hex()})


def read_identity(value: bytes) -> Identity:
    fields = json.loads(value)
    return Identity(fields["cluster_name"], fields["node"], bytes.fromhex(fields["uuid"]))


def state_row(state: NodeState) -> tuple[str, bytes, int]:
    flat = _flatten(state, STATE_FIELDS)
    epochs = flat.pop("epochs")
    # A row that was never written has no epoch.
    rows = {f"{name}_epoch": epochs[name] for name in _META_ROWS if epochs[name]}
    return _meta_row("state", {**flat, **rows})


def read_state(value: bytes) -> NodeState:
    """Decode the 'state' meta row.

    Rows that predate the journal also hold a term and a vote. Those are ignored here.
    """
    own, fields = _split_fields(value, STATE_FIELDS)
    epochs = {name: own.pop(f"{name}_epoch", 0) for name in _META_ROWS}
    base = LogBase(*own.pop("base", (0, 0, 0)))
    known = {
        "peers": {},
        "first": 0,
        "segment": 1,
        "batch": 0,
        **{name: own[name] for name in own if name not in ("term", "vote")},
    }
    return NodeState(**known, base=base, epochs=epochs, fields=fields)


def read_hard_state(value: bytes) -> tuple[int, int | None]:
    """Return (term, vote) from the row 'state' of a node.db that predates the journal."""
    own = json.loads(value)
    return own["term"], own["vote"]


def snapshot_row(head: SnapshotHead) -> tuple[str, bytes, int]:
    return _meta_row("snapshot", _flatten(head, FIELDS))


def read_snapshot_head(value: bytes) -> SnapshotHead:
    own, fields = _split_fields(value, FIELDS)
    return SnapshotHead(**own, fields=fields)


def _flatten(value: NodeState | SnapshotHead, known: Mapping[str, TableField]) -> dict[str, Any]:
    flat = value._asdict()
    fields = flat.pop("fields")
    # Defaults are omitted, so that a field appears only at the cluster version that uses it.
    there = {name: fields[name] for name, field in known.items() if fields[name] != field.default}
    return {**flat, **{name: known[name].write(value) for name, value in there.items()}}


def _split_fields(value: bytes, known: Mapping[str, TableField]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Decode the JSON object in a meta row, and split it into two dicts.

    The second dict holds the ledger table fields listed in ``known``. A field that is missing from the row gets its
    default. The first dict holds all remaining keys, such as the index and term of the last applied entry.
    """
    flat = dict(json.loads(value))
    fields = {name: field.read(flat.pop(name)) if name in flat else field.default for name, field in known.items()}
    return flat, fields


def field_row(name: str, value: Any) -> tuple[str, bytes, int]:
    """Return the meta row ``name``, which is one of OWN_ROWS or JOINED."""
    return _meta_row(name, _META_ROWS[name].write(value))


def read_field(name: str, value: bytes) -> Any:
    """Decode a row written by ``field_row``."""
    read = _META_ROWS[name].read(json.loads(value))
    if read is None:
        raise ValueError("an empty value, which is never stored")
    return read


def get_epoch(name: str, value: Any) -> int:
    """Return the epoch of a value stored in a separate meta row, or 0 if the value needs no row."""
    field = _META_ROWS[name]
    return 0 if field.epoch is None or value == field.default else field.epoch(value)


NO_EPOCHS: Final = dict.fromkeys(_META_ROWS, 0)
