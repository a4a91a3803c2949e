"""The SQLite participant's file, with its accounts, prepared branches and finished txids.

``write`` is one commit, synced to disk when it returns. Opening the file checks that it is undamaged: SQLite's
``quick_check`` for the tables, and a CRC-32 for each prepared branch.

Other programs can read the file at any time, because it is in WAL mode. Only the participant may write to it, from one
process at a time (file_lock.py).
"""

import contextlib
import logging
import shlex
import shutil
import sqlite3
import threading
import unicodedata
import zlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

import msgpack

from raftcoord._internal.files import permissions
from raftcoord.errors import ConfigError, CorruptionError, RaftcoordError, StorageError
from raftcoord.participants.interface import forks
from raftcoord.participants.interface.clusters import describe_cluster
from raftcoord.participants.sqlite.file_lock import FileLock
from raftcoord.participants.sqlite.operations import FENCE_PREFIX
from raftcoord.types import TxId, Verdict, is_identity

_log: Final = logging.getLogger("raftcoord.participants")

_VERSION: Final = 1
_MULTI_CLUSTER_VERSION: Final = 2
"""The format version of a file that stores cluster names."""
_CLUSTER_KEY_PREFIX: Final = "cluster:"
"""The key prefix for cluster names in the meta table."""
_BUSY_TIMEOUT_MS: Final = 1_000
_HEADER_BYTES: Final = 100
_TABLES: Final = {
    "meta": "CREATE TABLE meta(name TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID",
    "accounts": "CREATE TABLE accounts(key TEXT PRIMARY KEY, amount INTEGER NOT NULL) WITHOUT ROWID",
    "prepared": (
        "CREATE TABLE prepared(txid BLOB PRIMARY KEY, record BLOB NOT NULL, crc INTEGER NOT NULL) WITHOUT ROWID"
    ),
    "finished": (
        "CREATE TABLE finished(txid BLOB PRIMARY KEY, verdict INTEGER NOT NULL, at_ms INTEGER NOT NULL) WITHOUT ROWID"
    ),
}


_KEY_BYTES: Final = 24
_VERDICTS: Final = frozenset(map(int, Verdict))
_READ_ERRORS: Final = (sqlite3.Error, UnicodeDecodeError)


class BranchKey(TxId):
    """The key of a branch from an additional cluster: its txid, followed by the 8-byte cluster id."""

    __slots__ = ()

    def __new__(cls, raw: bytes) -> Self:
        """Raise LocalProtocolError unless ``raw`` begins with a valid txid."""
        return bytes.__new__(cls, TxId(raw[:16]) + raw[16:])

    def __str__(self) -> str:
        return self[:16].hex()


class PreparedBranch(NamedTuple):
    """A branch that voted yes.

    ``keys`` are the locked accounts. ``writes`` holds the amounts to store on commit, where None deletes the account.
    """

    digest: bytes
    keys: tuple[str, ...]
    writes: dict[str, int | None]

    def describe(self) -> dict[str, object]:
        """Return the branch's effect for an operator. The payload itself is not stored."""
        return {"locked": list(self.keys), "amounts_after_commit": dict(self.writes)}


@dataclass(slots=True)
class Changes:
    """A batch's changes, which ``write`` commits together. A value of None deletes the row."""

    meta: dict[str, bytes] = field(default_factory=dict)
    amounts: dict[str, int | None] = field(default_factory=dict)
    prepared: dict[TxId, PreparedBranch | None] = field(default_factory=dict)
    finished: dict[TxId, tuple[Verdict, int]] = field(default_factory=dict)
    forget: list[bytes] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self.meta or self.amounts or self.prepared or self.finished or self.forget)


class AccountsFile:
    """An open accounts file. Only ``query`` is thread-safe, and ``close`` waits for it."""

    def __init__(self, path: Path) -> None:
        """Open or create the file.

        Raises ConfigError if it is in use, is not writable, or was written by a newer release or another program.
        Raises CorruptionError if it is damaged.
        """
        self.path = path
        self._lock = FileLock(path)
        self._query_lock = threading.Lock()
        self._old_names: dict[str, str] = {}
        opened: list[sqlite3.Connection] = []
        try:
            opened += [_connect(path), _connect(path)]
            _prepare_schema(opened[0], path)
            _restrict_access(self._lock.path)
        except BaseException as error:
            for db in opened:
                db.close()
            self._lock.release()
            raise _translate_error(path, error) if isinstance(error, _READ_ERRORS) else error from None
        self._db, self._querying = opened
        forks.register(self, path, can_reconnect=False)

    def close(self) -> None:
        """Close and unlock the file. This method is idempotent."""
        with self._query_lock:
            self._querying.close()
        self._db.close()
        forks.record_close(self)
        self._lock.release()

    def __del__(self) -> None:
        """Close the connections if ``close`` was not called, to avoid a ResourceWarning."""
        if hasattr(self, "_querying"):
            self.close()

    # -- reading --------------------------------------------------------------------------------------------------

    def read_meta(self, name: str) -> bytes:
        """Return a value from the meta table, or b"" if it is missing."""
        return (
            self._read_value("SELECT value FROM meta WHERE name = ?", name, bytes, "the entry {!r} in table meta")
            or b""
        )

    def read_identity(self) -> str:
        """Return the state's identity (32 hex digits), or "" for a new file. Raises CorruptionError if invalid."""
        stored = self.read_meta("identity").decode("ascii", "replace")
        if stored and not is_identity(stored):
            raise CorruptionError(_corruption_message(self.path, "its identity is not 32 hex digits"))
        return stored

    def read_cluster_id(self, name: str) -> str:
        """Return the id of the cluster with this name, or ""."""
        return self.read_meta(f"{_CLUSTER_KEY_PREFIX}{name}").decode("ascii", "replace")

    def read_cluster_name(self, cluster: str) -> str:
        """Return the stored name of the cluster with this id, or ""."""
        sql = "SELECT name FROM meta WHERE value = ? AND name LIKE ?"
        rows = self._read(sql, (cluster.encode(), f"{_CLUSTER_KEY_PREFIX}%"))
        return str(rows[0][0]).removeprefix(_CLUSTER_KEY_PREFIX) if rows else ""

    def store_cluster_id(self, name: str, cluster: str) -> None:
        self.write(Changes(meta={f"{_CLUSTER_KEY_PREFIX}{name}": cluster.encode()}))

    def read_amount(self, key: str) -> int | None:
        """Return an account's balance or a fence's latest fencing token, or None if ``key`` does not exist."""
        if key.startswith(FENCE_PREFIX):
            try:
                return int(self.read_meta(key) or 0) or None
            except ValueError:
                what = f"the token of the fence {key.removeprefix(FENCE_PREFIX)!r} is not a number"
                raise CorruptionError(_corruption_message(self.path, what)) from None
        return self._read_value("SELECT amount FROM accounts WHERE key = ?", key, int, "the amount of account {!r}")

    def index_unnormalized_names(self, locked_keys: Iterable[str]) -> None:
        """Index the account and fence names that are stored without NFC normalization."""
        locked = set(locked_keys)
        self._db.create_function(
            "is_old", 1, lambda name: _is_unnormalized(name.decode(errors="replace")), deterministic=True
        )
        sql = (  # as blobs, because SQLite cannot pass invalid UTF-8 to Python as text
            "SELECT key FROM accounts WHERE is_old(CAST(key AS BLOB)) "
            "UNION ALL SELECT name FROM meta WHERE is_old(CAST(name AS BLOB))"
        )
        for name in {*(name for (name,) in self._read(sql)), *filter(_is_unnormalized, locked)}:
            composed = unicodedata.normalize("NFC", name)
            if composed not in locked and self.read_amount(composed) is None:
                self._old_names[composed] = name
            self._old_names[name] = name

    def stored_name(self, key: str) -> str:
        """Return the name under which the account ``key`` is stored.

        New names are normalized to NFC. Stored names keep their form, so two stored accounts
        remain separate even if their names differ only in normalization.
        """
        if key.isascii():
            return key
        composed = unicodedata.normalize("NFC", key)
        return self._old_names.get(key) or self._old_names.get(composed, composed)

    def read_outcome(self, txid: TxId) -> Verdict | None:
        """Return the outcome of a finished txid, or None if it is not recorded."""
        what = "the verdict of transaction {} in table 'finished'"
        found = self._read_value("SELECT verdict FROM finished WHERE txid = ?", txid, int, what)
        if found is not None and found not in _VERDICTS:
            raise CorruptionError(_corruption_message(self.path, f"{what.format(txid)} is {found}"))
        return None if found is None else Verdict(found)

    def newest_finished_ms(self) -> int:
        """Return the time at which the newest finished txid ended, or 0 if there is none."""
        rows = self._read("SELECT CAST(at_ms AS INTEGER) FROM finished ORDER BY txid DESC LIMIT 1")
        return int(rows[0][0] or 0) if rows else 0

    def list_finished_before(self, txid: bytes, at_ms: int, limit: int) -> list[bytes]:
        """Return up to ``limit`` of the oldest txids that are below ``txid`` and finished before ``at_ms``."""
        rows = self._read("SELECT txid, at_ms FROM finished WHERE txid < ? ORDER BY txid LIMIT ?", (txid, limit))
        if any(type(raw) is not bytes or type(ended_ms) is not int for raw, ended_ms in rows):
            raise CorruptionError(
                _corruption_message(self.path, "table 'finished' contains a txid or time of the wrong type")
            )
        return [raw for raw, ended_ms in rows if ended_ms < at_ms]

    def iter_prepared(self) -> Iterator[tuple[TxId, PreparedBranch]]:
        """Yield every prepared branch. Raises CorruptionError if one is damaged."""
        for raw, record, crc in self._read("SELECT txid, record, crc FROM prepared ORDER BY txid"):
            try:
                if zlib.crc32(raw + record) != crc:
                    raise ValueError
                digest, keys, writes = msgpack.unpackb(record, strict_map_key=True)
                key = BranchKey(raw) if len(raw) == _KEY_BYTES else TxId(raw)
                yield key, PreparedBranch(digest, tuple(keys), writes)
            except ValueError, TypeError, RaftcoordError:
                raise CorruptionError(self._corrupt_branch_message(raw)) from None

    def _corrupt_branch_message(self, raw: object) -> str:
        if not isinstance(raw, bytes):
            return _corruption_message(
                self.path, f"table 'prepared' has the key {str(raw)[:40]!r}, which is not a txid"
            )
        txid = raw[:16].hex()
        cluster = raw[16:].hex() or self.read_meta("cluster").decode("ascii", "replace")
        return (
            f"the prepared branch of transaction {txid} in {self.path} is damaged (CRC mismatch). To repair it, get "
            f"the outcome from {describe_cluster(self.read_cluster_name(cluster), cluster)}, "
            f"because no other cluster has it: `raftcoord txn resolve {txid} -c FILE`, with the cluster.yaml of that "
            "cluster. Apply the branch by hand if it is COMMITTED, and then remove it: sqlite3 "
            f"{shlex.quote(str(self.path))} \"DELETE FROM prepared WHERE txid = x'{raw.hex()}'\". If the cluster then "
            "reports the branch as damage, acknowledge that, and do not apply it again"
        )

    def _read_value[T](self, sql: str, key: str | bytes, kind: type[T], what: str) -> T | None:
        """Return the value that ``sql`` selects for ``key``, or None. Raises CorruptionError if it is not a ``kind``.

        ``what`` describes the value, with {} for the key. It is formatted only on error, because this is a hot path.
        """
        rows = self._read(sql, (key,))
        if not rows:
            return None
        (value,) = rows[0]
        if type(value) is not kind:
            raise CorruptionError(_corruption_message(self.path, f"{what.format(key)} has the wrong type"))
        return value

    @contextlib.contextmanager
    def read_transaction(self) -> Iterator[None]:
        """Run the block's reads in one transaction, so that SQLite does not lock the file for each statement."""
        self._read("BEGIN")
        try:
            yield
        finally:
            self._roll_back()

    def _read(self, sql: str, parameters: tuple[object, ...] = ()) -> list[tuple[Any, ...]]:
        try:
            return self._db.execute(sql, parameters).fetchall()
        except _READ_ERRORS as error:
            raise _translate_error(self.path, error) from None

    def query(self, sql: str, parameters: tuple[object, ...] = ()) -> list[tuple[str | int, ...]]:
        """Run a query on a second connection, which only sees committed data. Can be called from any thread."""
        with self._query_lock:
            try:
                return self._querying.execute(sql, parameters).fetchall()
            except sqlite3.ProgrammingError:
                raise StorageError(f"{self.path} is closed, because its participant has stopped") from None
            except _READ_ERRORS as error:
                raise _translate_error(self.path, error) from None

    # -- writing --------------------------------------------------------------------------------------------------

    def write(self, changes: Changes) -> None:
        """Commit the changes.

        Raises WriteRefused if nothing was written. After any other StorageError, the file must be reopened.
        """
        db = self._db
        try:
            with forks.using(self):
                db.execute("BEGIN IMMEDIATE")
                self._execute_changes(changes)
                db.execute("COMMIT")
        except sqlite3.Error as error:
            if _primary_error_code(error) in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_BUSY) and self._roll_back():
                raise WriteRefused(_write_refused_message(self.path, error)) from None
            raise StorageError(_write_failed_message(self.path, error)) from None

    def checkpoint(self) -> None:
        """Copy the commits from the -wal file into the main file, unless a reader or an error prevents that."""
        with forks.using(self), contextlib.suppress(sqlite3.Error):
            self._db.execute("PRAGMA wal_checkpoint").fetchall()

    def _execute_changes(self, changes: Changes) -> None:
        many = self._db.executemany
        if changes.meta:
            many("INSERT OR REPLACE INTO meta VALUES (?, ?)", changes.meta.items())
            if any(name.startswith(_CLUSTER_KEY_PREFIX) for name in changes.meta):
                self._db.execute(f"PRAGMA user_version = {_MULTI_CLUSTER_VERSION}")
        if changes.amounts:
            changed = [(key, amount) for key, amount in changes.amounts.items() if amount is not None]
            fences = [(key, b"%d" % token) for key, token in changed if key.startswith(FENCE_PREFIX)]
            many("INSERT OR REPLACE INTO meta VALUES (?, ?)", fences)
            accounts = [item for item in changed if not item[0].startswith(FENCE_PREFIX)]
            many("INSERT INTO accounts VALUES (?, ?) ON CONFLICT(key) DO UPDATE SET amount = excluded.amount", accounts)
            if len(changed) < len(changes.amounts):
                deleted = [(key,) for key, amount in changes.amounts.items() if amount is None]
                many("DELETE FROM accounts WHERE key = ?", deleted)
        if changes.prepared:
            many("INSERT INTO prepared VALUES (?, ?, ?)", _encode_prepared(changes.prepared))
            many(
                "DELETE FROM prepared WHERE txid = ?",
                [(t,) for t, branch in changes.prepared.items() if branch is None],
            )
        if changes.finished:
            rows = [(txid, int(verdict), at_ms) for txid, (verdict, at_ms) in changes.finished.items()]
            many("INSERT OR REPLACE INTO finished VALUES (?, ?, ?)", rows)
        if changes.forget:
            many("DELETE FROM finished WHERE txid = ?", [(txid,) for txid in changes.forget])

    def _roll_back(self) -> bool:
        try:
            if self._db.in_transaction:
                self._db.execute("ROLLBACK")
        except sqlite3.Error:
            return False
        return True


class WriteRefused(StorageError):
    """Nothing was written, because the disk is full or another program has locked the file."""


def _encode_prepared(prepared: Mapping[TxId, PreparedBranch | None]) -> Iterable[tuple[TxId, bytes, int]]:
    for txid, branch in prepared.items():
        if branch is not None:
            record = msgpack.packb(branch)
            yield txid, record, zlib.crc32(txid + record)


def _connect(path: Path) -> sqlite3.Connection:
    with contextlib.suppress(OSError):  # sqlite3.connect reports the problem
        permissions.make_file(path)
    db = sqlite3.connect(path, isolation_level=None, check_same_thread=False, timeout=_BUSY_TIMEOUT_MS / 1000)
    db.execute("PRAGMA synchronous = EXTRA")  # some file systems do not support WAL, and without it FULL is not enough
    db.execute("PRAGMA fullfsync = 1")  # on macOS, fsync alone does not flush the disk's cache
    return db


def _restrict_access(path: Path) -> None:
    """Make the database and its auxiliary files accessible only to their owner."""
    for file in (path, *(path.with_name(f"{path.name}{side}") for side in ("-wal", "-shm", ".lock"))):
        try:
            if file.exists() and permissions.restrict_to_owner(file):
                _log.info("%s was accessible to other users; their permissions were removed", file)
        except OSError as error:
            raise ConfigError(f"{file} is not writable ({error.strerror}); choose another file with --db") from None


def _prepare_schema(db: sqlite3.Connection, path: Path) -> None:
    """Create the tables in a new file, or check an existing file's version, schema and integrity. Enables WAL mode."""
    version = db.execute("PRAGMA user_version").fetchone()[0]
    found = dict(db.execute("SELECT name, sql FROM sqlite_master WHERE type = 'table'"))
    if version == 0 and not found:
        db.execute("PRAGMA journal_mode = WAL")
        db.executescript(f"BEGIN IMMEDIATE; {'; '.join(_TABLES.values())}; PRAGMA user_version = {_VERSION}; COMMIT;")
        return
    if version > _MULTI_CLUSTER_VERSION and "prepared" in found:
        raise ConfigError(
            f"{path} was written by a newer version of raftcoord (format {version}); use the newer version"
        )
    if version not in (_VERSION, _MULTI_CLUSTER_VERSION) or not found.keys() >= _TABLES.keys():
        raise ConfigError(f"{path} is another program's database; choose a file that does not exist yet")
    for table, sql in _TABLES.items():
        if found[table] != sql:
            raise CorruptionError(
                _corruption_message(path, f"table {table!r} differs from the one that raftcoord creates")
            )
    for table in ("accounts", "prepared"):
        verdict = db.execute(f"PRAGMA quick_check({table})").fetchone()[0]
        if verdict != "ok":
            raise CorruptionError(_corruption_message(path, verdict))
    wrong = "SELECT count(*) FROM accounts WHERE typeof(key) <> 'text' OR typeof(amount) <> 'integer'"
    if db.execute(wrong).fetchone()[0]:
        raise CorruptionError(
            _corruption_message(path, "table 'accounts' has a key that is not text or an amount that is not an integer")
        )
    db.execute("PRAGMA journal_mode = WAL")


def _is_unnormalized(name: str) -> bool:
    return not unicodedata.is_normalized("NFC", name)


def _primary_error_code(error: sqlite3.Error) -> int:
    return getattr(error, "sqlite_errorcode", 0) & 0xFF


def _translate_error(path: Path, error: sqlite3.Error | UnicodeDecodeError) -> RaftcoordError:
    # For invalid UTF-8, the sqlite3 module raises an OperationalError without a code, or a UnicodeDecodeError if its
    # message quotes the text.
    if isinstance(error, UnicodeDecodeError) or (
        type(error) is sqlite3.OperationalError and not _primary_error_code(error)
    ):
        return CorruptionError(_corruption_message(path, "it contains text that is not UTF-8"))
    match _primary_error_code(error):
        case sqlite3.SQLITE_NOTADB if _is_text(path):
            return ConfigError(
                f"{path} is not a SQLite database, and was not changed; give this participant its own file with --db"
            )
        case sqlite3.SQLITE_NOTADB | sqlite3.SQLITE_CORRUPT:
            return CorruptionError(_corruption_message(path, str(error)))
        case sqlite3.SQLITE_FULL | sqlite3.SQLITE_IOERR:
            return StorageError(_write_failed_message(path, error))
        case sqlite3.SQLITE_BUSY:
            return StorageError(_write_refused_message(path, error))
    return ConfigError(f"{path} is not writable ({error}); check its permissions, or choose another file with --db")


def _is_text(path: Path) -> bool:
    """Return whether the file looks like text. A SQLite header contains NUL bytes even if it is damaged."""
    try:
        with path.open("rb") as file:
            return b"\0" not in file.read(_HEADER_BYTES)
    except OSError:
        return False


def _corruption_message(path: Path, what: str) -> str:
    return (
        f"{path} is damaged ({what}); nothing was changed. Move it and its -wal file to another directory, and then "
        "restore a backup. The backup lacks later commits: `sqlite3 FILE .dump` prints the moved file's readable rows"
    )


def _write_refused_message(path: Path, error: sqlite3.Error) -> str:
    if _primary_error_code(error) == sqlite3.SQLITE_BUSY:
        return (
            f"another program is writing to {path}: find it with `fuser {path}`; only its participant may write to it"
        )
    return (
        f"the disk of {path} is full ({_format_free_space(path)} bytes free); nothing was changed. Free up space and "
        "try again"
    )


def _write_failed_message(path: Path, error: sqlite3.Error) -> str:
    return (
        f"a write to {path} failed ({error}; {_format_free_space(path)} bytes free), and the last write may be lost: "
        "check the disk, then start the participant again"
    )


def _format_free_space(path: Path) -> str:
    try:
        return str(shutil.disk_usage(path.parent).free)
    except OSError:
        return "unknown"
