"""The tables of one home database, over raftcoord's own connections."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar
from urllib.parse import quote

from raftcoord import limits
from raftcoord._internal import permissions
from raftcoord.databases import drivers, schema
from raftcoord.databases.database import Database
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.session import DriverSession, execute
from raftcoord.databases.steps import ConnectionLost, LoginRefused, SqlError, Statement, Steps, text_of
from raftcoord.errors import ConfigError, Unavailable
from raftcoord.steps import tables
from raftcoord.steps.clock import DatabaseClock
from raftcoord.steps.jobs import Jobs, delete_due, error_text
from raftcoord.steps.pool import SessionPool
from raftcoord.steps.tables import UNDO, JobState, RequestId, Table, Value, is_locked
from raftcoord.types import TxId

_T = TypeVar("_T")

JOURNAL_SUFFIX: Final = ".steps"
"""Added to the name of a SQLite file, for the second file."""


class StoredKey(NamedTuple):
    """A row of rc_keys."""

    request_key: str
    scope: str
    fingerprint: str
    txid: str
    result: str | None
    at_ms: int
    due_ms: int
    operation: str | None = None


class FailedAttempt(NamedTuple):
    """A row of rc_attempts."""

    request_key: str
    scope: str
    txid: str
    reason: str
    at_ms: int


class Store:
    """``prefix``: the schema of the tables with a dot, or "". ``kept_ms``: how long keys and finished rows stay.

    The methods block, and raise SqlError or ConnectionLost. ``reporting`` converts these for the application.
    """

    def __init__(self, resource: ResourceConfig, prefix: str, kept_ms: int) -> None:
        self.resource = resource
        self.database = database = resource.database()
        self.prefix = prefix
        self.kept_ms = kept_ms
        self._url = resource.url()
        self._file = database.place.file(self._url) if database.statements.steps.has_one_writer else None
        is_file = self._file is not None
        self._home = SessionPool(lambda: connect_with_lock_limit(self._url, database), is_file=is_file)
        self._journal = SessionPool(self._connect_to_journal, is_file=True) if is_file else self._home
        self.branches = SessionPool(self._connect_for_branch, is_file=is_file)
        """Sessions to enlist if the program does not enlist the home."""
        self._missing: dict[str, set[str]] = {each.table: set() for each in schema.MIGRATIONS}
        self._clock = DatabaseClock()
        self._keys = self._table(tables.KEYS)
        self._claims = self._table(tables.CLAIMS)
        self._attempts = self._table(tables.ATTEMPTS)
        self.steps = Jobs(self._journal, self._table(tables.STEPS), kept_ms, self.now_ms, is_step=True)
        self.tasks = Jobs(self._home, self._table(tables.TASKS), kept_ms, self.now_ms, is_step=False)
        self._identity = ""
        with self.reporting():
            self._home.run(self._clock.measure)
            for each in (
                *self._journal.run(lambda session: schema.missing_columns(session, prefix, [tables.STEPS])),
                *self._home.run(lambda session: schema.missing_columns(session, prefix, [tables.TASKS, tables.KEYS])),
            ):
                self._missing[each.table].add(each.name)

    def now_ms(self) -> int:
        """The database's time (Unix time, ms). It does not block."""
        return self._clock.now_ms()

    def close(self) -> None:
        for pool in (self._home, self._journal, self.branches):
            pool.close()

    def in_branch(self, table: str) -> Table:
        """One of the tables, for statements in a transaction's branch."""
        return self._table(table, in_branch=True)

    def _table(self, name: str, *, in_branch: bool = False) -> Table:
        return Table(self.database, self.prefix + name, in_branch=in_branch, missing=self._missing.get(name, ()))

    @contextmanager
    def reporting(self) -> Iterator[None]:
        """Raise Unavailable or ConfigError instead of the errors of the database."""
        try:
            yield
        except (SqlError, ConnectionLost) as error:
            raise reported(self.resource, error) from None

    def _connect_to_journal(self) -> DriverSession:
        path = Path(f"{self._file}{JOURNAL_SUFFIX}")
        try:
            if not path.exists():
                permissions.make_file(path)
        except OSError as error:
            raise ConnectionLost(f"the file {path} cannot be created: {error.strerror}") from None
        session = drivers.connect(f"{self.database.name}:///{quote(str(path))}")
        return _with_settings(session, *tables.journal_tables(self.database, ""))

    def _connect_for_branch(self) -> DriverSession:
        session = drivers.connect(self._url)
        session.branch, session.answer_s = self.resource.name, None
        return session

    def _in_home(self, protocol: Callable[..., Steps[_T]], *args: Any) -> _T:
        return self._home.run(lambda session: session.run(protocol(*args)))

    def _in_journal(self, protocol: Callable[..., Steps[_T]], *args: Any) -> _T:
        return self._journal.run(lambda session: session.run(protocol(*args)))

    def has_identity(self, identity: str) -> bool:
        """Whether ``identity``, from ``identity_of``, is that of this database. It changes when the server restarts."""
        if identity != self._identity:
            self._identity = self._in_home(identity_of, self)
        return identity == self._identity

    def keys(self, **columns: Value) -> list[StoredKey]:
        rows: list[Any] = self._in_home(self._keys.select, ", ".join(StoredKey._fields), self._keys.where(**columns))
        return [StoredKey(*row) for row in rows]

    def requests_of(self, txid: TxId) -> set[RequestId]:
        """The request that this transaction, step or task belongs to, if it has left a row.

        Only rc_attempts has an index on the txid. In the other tables, its time narrows the search to a range.
        """
        first_ms, last_ms = max(0, txid.ms - limits.TIMEOUT_MS_MAX), txid.ms + limits.TIMEOUT_MS_MAX
        same, columns = self._keys.where(txid=str(txid)), "request_key, scope"
        ids = f"id BETWEEN '{first_ms:012x}' AND '{last_ms:012x}' AND '{txid}' IN (txid, id) LIMIT 1"
        rows = self._in_journal(self._attempts.select, columns, same)
        for (kept_ms,) in self._in_home(self._keys.select, "due_ms - at_ms", "1 = 1 ORDER BY due_ms DESC LIMIT 1"):
            due = f"due_ms BETWEEN {first_ms} + {kept_ms} AND {last_ms} + {kept_ms} AND {same}"
            rows = rows or self._in_home(self._keys.select, columns, due)
        rows = rows or self._in_journal(self.steps.table.select, columns, ids)
        rows = rows or self._in_home(self.tasks.table.select, columns, ids)
        return {RequestId(str(key), str(scope)) for key, scope in rows}

    def committed_steps(self, ids: Collection[str]) -> set[str]:
        """Those of these open steps whose commit a worker has not noted yet."""
        claims = self._in_home(self._claims.select, "id, owner", self._claims.where(id=ids)) if ids else []
        return {str(step_id) for step_id, owner in claims if owner != UNDO}

    def key(self, request: RequestId) -> StoredKey | None:
        """The committed row of the request, unless it has expired."""
        found = next(iter(self.keys(**request.columns())), None)
        if found is None or found.due_ms > self.now_ms():
            return found
        self._in_home(self._keys.delete, self._keys.where(**request.columns(), txid=found.txid))
        return None

    def wait_for_key(self, row: StoredKey, wait_ms: int) -> bool:
        """Wait until no transaction has an uncommitted row for the same request. False: one still has."""

        def insert_and_roll_back() -> Steps[bool]:
            is_begun = False
            try:
                yield Statement(self.database.statements.own.begin)
                is_begun = True
                yield from self._keys.insert_new(row._asdict(), wait_ms)
            except SqlError as error:
                if is_begun:
                    yield Statement("ROLLBACK")
                if not is_locked(self.database, error):
                    raise
                return False
            yield Statement("ROLLBACK")
            return True

        return self._in_home(insert_and_roll_back)

    def record_attempt(self, request: RequestId, txid: str, reason: str, at_ms: int) -> None:
        """Record why an attempt did not commit. The first record for ``txid`` stays."""
        row = FailedAttempt(*request, txid, error_text(reason), at_ms)._asdict()
        self._in_journal(self._attempts.insert_new, row | {"due_ms": self.now_ms() + self.kept_ms})

    def attempts(self, **columns: Value) -> list[FailedAttempt]:
        where = self._attempts.where(**columns)
        rows: list[Any] = self._in_journal(self._attempts.select, ", ".join(FailedAttempt._fields), where)
        return [FailedAttempt(*row) for row in rows]

    def claim_for_undo(self, step_id: str) -> str | None:
        """Try to commit the step's claim. Returns its owner: UNDO, or the transaction that has committed the step.

        None: a transaction that is running or prepared holds it, so its outcome is not known yet.
        """
        try:
            if self._in_home(self._claims.insert_new, {"id": step_id, "owner": UNDO}):
                return UNDO
        except SqlError as error:
            if not is_locked(self.database, error):
                raise
            return None
        owners = self._in_home(self._claims.select, "owner", self._claims.where(id=step_id))
        return str(owners[0][0]) if owners else None

    def settle_claims(self) -> bool:
        """Copy a page of committed claims into their intents, and then delete them. Returns whether there are more."""
        claims = self._in_home(self._claims.select, "id, owner", f"1 = 1 ORDER BY id LIMIT {limits.JOB_PAGE_ROWS}")
        if not claims:
            return False
        is_open = self.steps.table.where(state=JobState.OPEN)
        if committed := [str(step_id) for step_id, owner in claims if owner != UNDO]:
            self.steps.finish(committed, JobState.COMMITTED, is_open, last_error=None)
        if undone := [str(step_id) for step_id, owner in claims if owner == UNDO]:
            self.steps.update(f"{self.steps.table.where(id=undone)} AND {is_open}", state=JobState.UNDOING)
        self._in_home(self._claims.delete, self._claims.where(id=[*committed, *undone]))
        return len(claims) == limits.JOB_PAGE_ROWS

    def delete_all(self) -> None:
        """Empty the tables, for tests. An intent goes before its claim, or a worker would undo it."""
        for table in (self.steps.table, self._attempts):
            self._in_journal(table.delete, "1 = 1")
        for table in (self._claims, self.tasks.table, self._keys):
            self._in_home(table.delete, "1 = 1")

    def delete_expired(self) -> bool:
        """Delete a page of old rows from each table. Returns whether there may be more."""
        keys = delete_due(self._home, self._keys, self.now_ms())
        attempts = delete_due(self._journal, self._attempts, self.now_ms())
        steps, tasks = self.steps.delete_expired(), self.tasks.delete_expired()
        return keys or attempts or steps or tasks


def identity_of(store: Store) -> Steps[str]:
    """A text that differs between databases, even between a database and its copy."""
    return text_of((yield Statement(store.database.statements.steps.identity, reads=True)).rows[0][0])


def connect_with_lock_limit(url: str, database: Database) -> DriverSession:
    """A session whose statements wait only briefly for locks."""
    session, statements = drivers.connect(url), database.statements
    if statements.steps.has_one_writer:  # the journal mode of the program's file is not ours to change
        return session
    return _with_settings(session, *statements.own.settings, statements.lock_wait(limits.CLAIM_WAIT_MS))


def _with_settings(session: DriverSession, *statements: str) -> DriverSession:
    try:
        execute(session, *statements)
    except BaseException:
        session.close()
        raise
    return session


def reported(resource: ResourceConfig, error: SqlError | ConnectionLost) -> Unavailable | ConfigError:
    """The exception for the application if raftcoord's own connection to ``resource`` fails."""
    text = f"raftcoord's own connection to {resource.name!r} ({resource.shown()}): {resource.scrub(str(error))}"
    if isinstance(error, LoginRefused):
        return ConfigError(f"{text}; correct the URL of that resource")
    database = resource.database()
    if isinstance(error, SqlError) and not (database.dialect.cause_of(error).retryable or is_locked(database, error)):
        return ConfigError(f"{text}; the tables rc_* must exist, and its user needs all rights on them")
    return Unavailable(f"{text}; try again")
