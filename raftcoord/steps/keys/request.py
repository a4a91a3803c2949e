"""The state of an application request across retries: its key, stored result and steps."""

import logging
import secrets
from collections.abc import Callable, Iterable
from contextlib import suppress
from time import sleep
from typing import Any, Final, NamedTuple
from uuid import UUID

from raftcoord import limits
from raftcoord._internal.concurrency.forks import ProcessBound
from raftcoord._internal.env import monotonic
from raftcoord._internal.logs.sanitize import is_printable
from raftcoord.databases.protocols import ConnectionLost, SqlError
from raftcoord.errors import ConfigError, InDoubt, KeyReused, LocalProtocolError, RequestInProgress, Unavailable
from raftcoord.steps.functions import values
from raftcoord.steps.home.choice import Home
from raftcoord.steps.home.states import RequestId
from raftcoord.steps.home.store import Store, StoredKey
from raftcoord.steps.interfaces import Join, Services
from raftcoord.steps.jobs.undo import KnownStep, Undoer
from raftcoord.steps.keys import operations
from raftcoord.steps.keys.lease import KeyLease
from raftcoord.steps.keys.operations import OperationId
from raftcoord.types import TxId
from raftcoord.values.typed import DoesNotFit

_log: Final = logging.getLogger("raftcoord.steps")

_POLL_S: Final = 0.02
_HTTP_OPERATION_PREFIX: Final = "HTTP request "

DUPLICATE_WAIT_S: Final = 2.0
"""How long a duplicate HTTP request waits for the response of the first one, before it gets 409 (s)."""


class StoredResult(NamedTuple):
    """The stored result of a committed request."""

    value: Any


class KeyOptions(NamedTuple):
    """The arguments of ``Client.run`` that identify a request."""

    key: str | None = None
    scope: str | int | UUID = ""
    fingerprint: object = None
    operation: str | None = None


class HttpFingerprint(NamedTuple):
    """Identifies an HTTP request."""

    digest: str
    """The request's hash. A key's row has it in ``operation``. Its ``fingerprint`` column may hold another hash."""
    matches_row: Callable[[StoredKey], bool | None] | None = None
    """Compares the request with a row that has no ``operation``. Returns None if the body is no longer readable."""
    may_have_unscoped_key: bool = False
    """Whether a row without ``operation`` may hold this caller's key without a scope, because the user has no pk."""
    unscoped_digest: str = ""
    """The hash under which the request was stored without a scope, if its view has declared one only afterwards."""


def make_function_key_options(
    function: Callable[..., Any], key: object, operation: str | None, scope: Callable[[], object] | None = None
) -> KeyOptions:
    """Return the key options of a decorated function. Its identity is also its fingerprint."""
    if key is None:
        return KeyOptions()
    fingerprint = operations.identify(function, operation)
    return KeyOptions(format_id(key, "key"), format_id(scope(), "scope") if scope else "", fingerprint)


def format_id(value: object, what: str) -> str:
    """Convert a key or scope to text. Arbitrary objects are rejected, because their ``str`` may be unstable."""
    if isinstance(value, bool) or not isinstance(value, str | int | UUID):
        raise LocalProtocolError(f"the {what} must be a str, an int or a UUID, got {type(value).__name__}")
    return str(value)


class Request(ProcessBound):
    """An application request across all its attempts. See ``Client.run`` for the key arguments.

    Methods that access the database block, so coroutines must run them through ``call``. ``is_http`` means that a web
    client is waiting and will retry after a 503.
    """

    def __init__(
        self,
        services: Services,
        key: str | None = None,
        scope: str | int | UUID = "",
        fingerprint: object = None,
        operation: str | None = None,
        *,
        function: Callable[..., Any] | None = None,
        is_http: bool = False,
    ) -> None:
        if key is None and (scope or fingerprint is not None or operation is not None):
            raise LocalProtocolError("the `scope`, `fingerprint` and `operation` arguments require a `key` argument")
        self.services = services
        self.call = services.call
        self.home: Home = services.settings.home or Home(())
        self.join: Join | None = None
        """The verified Join, if the request commits with its HTTP caller."""
        self.forbids_retry = False
        """Whether only the caller can retry, because the code that precedes the first attempt must run again."""
        super().__init__()
        self.has_key = key is not None
        self.id = RequestId("", secrets.token_hex(16)) if key is None else validate_request_id(key, scope)
        self._fingerprints = fingerprint_digests(fingerprint)
        self._http = fingerprint if isinstance(fingerprint, HttpFingerprint) else None
        self.is_http = is_http
        self._is_decorated = isinstance(fingerprint, OperationId)
        self._function: OperationId | None = None
        if isinstance(fingerprint, OperationId):
            self._function = fingerprint
        elif function is not None and self.has_key:
            self._function = operations.identify(function, operation)
        self._operation = "an HTTP request"
        if self._function is not None:
            self._operation = self._function.format()
        elif self._http is not None:
            self._operation = _HTTP_OPERATION_PREFIX + self._http.digest
        self._attempts: list[str] = []
        self.wait_ms, self._timeout = 0, 0.0
        self._lease: KeyLease | None = None
        self.known: dict[str, KnownStep] = {}
        """The steps that this request's attempts have called or reused, keyed by id."""
        self.open_steps: set[str] = set()
        """The steps to undo when the request ends, including steps left by crashed attempts."""
        self.kept_steps: set[str] = set()
        """The steps that are kept if the last attempt commits."""
        self.blocking_steps: set[str] = set()
        """The earlier steps that the last attempt could not undo while its transaction was open."""
        self.repeated_steps: set[str] = set()
        """Steps from an earlier request that failed again on retry. The provider may have cached the error."""
        self.has_tasks = False
        self.txid: TxId | None = None
        """The txid of the latest attempt, if it has begun."""
        self.has_met_key = False
        """Whether the latest attempt inserted the key, or waited for a transaction that did."""
        self.doubt: ConnectionLost | None = None
        """The error of an earlier attempt that may have committed. It is reported instead of later errors."""
        self.if_committed: dict[str, Callable[[], None]] = {}
        """A framework's commit hooks for attempts whose commit response was lost, keyed by txid."""
        self.committed_by = ""
        """The txid that has stored the result, once ``load_stored_result`` has found it."""
        self.is_duplicate = False
        """Whether the latest attempt found that another transaction owns the key."""

    def begin_attempt(self, txid: TxId, timeout: float) -> None:
        self.txid, self.has_met_key, self.is_duplicate, self.has_tasks = txid, False, False, False
        self.kept_steps, self._timeout = set(), timeout
        self._attempts.append(str(txid))
        self.wait_ms = max(1, round(1000 * (min(DUPLICATE_WAIT_S, timeout / 2) if self.is_http else timeout / 2)))

    def build_key_row(self, store: Store, result: str | None = None) -> StoredKey:
        """Return the key table row for the latest attempt."""
        now_ms, fingerprint = store.now_ms(), self._fingerprints[0]
        return StoredKey(*self.id, fingerprint, str(self.txid), result, now_ms, now_ms + store.kept_ms, self._operation)

    def make_in_progress_error(self) -> RequestInProgress:
        return RequestInProgress(
            f"another transaction with the key {self.id.key!r} is in progress, so this transaction did nothing; "
            "repeat the request to get the other transaction's result"
        )

    def load_stored_result(self) -> StoredResult | None:
        """Return the stored result if the request has committed. Raises KeyReused, Unavailable or ConfigError."""
        store = self.home.open()
        with store.convert_errors():
            row = store.read_key(self.id)
            if row is None and self._http is not None:
                self._check_unscoped_key(store, self._http)
        if row is None:
            return None
        if self._http is None:
            self._check_same_request(row)
        else:
            self._check_same_http_request(self._http, row)
        self.committed_by = row.txid
        if row.result is None:
            raise LocalProtocolError(
                f"no result is stored for the key {self.id.key!r}, because the function committed directly on the "
                f"connection to {store.resource.name!r}. Remove that commit, and check what the first request with "
                "this key changed"
            )
        try:
            return StoredResult(values.load(row.result))
        except DoesNotFit as error:
            raise LocalProtocolError(
                f"the request with the key {self.id.key!r} is committed, but its result cannot be restored: {error}"
            ) from None

    def _check_unscoped_key(self, store: Store, http: HttpFingerprint) -> None:
        """Raise KeyReused if the request may have committed without a scope. That row may be another caller's."""
        if not (http.may_have_unscoped_key or http.unscoped_digest):
            return
        row = store.read_key(self.id._replace(scope=""))
        if row is None:
            return
        is_same_request = row.operation == _HTTP_OPERATION_PREFIX + http.unscoped_digest
        if is_same_request or (http.may_have_unscoped_key and not row.operation):
            raise KeyUsedWithoutScope(f"the key {self.id.key!r} has committed without a scope. Nothing was done")

    def _check_same_http_request(self, http: HttpFingerprint, row: StoredKey) -> None:
        if row.operation == self._operation or row.fingerprint == http.digest:
            return
        if row.operation or http.matches_row is None:
            raise make_key_reused_error(self.id)
        is_same = http.matches_row(row)
        if is_same is None or (not is_same and self._attempts):
            # The view may have changed the parsed body. A repeat finds the row before the view runs.
            raise self.make_in_progress_error()
        if not is_same:
            raise make_key_reused_error(self.id)

    def _check_same_request(self, row: StoredKey) -> None:
        if row.operation and self._function is not None:
            if not self._function.matches(row.operation):
                raise make_other_operation_error(self.id, row.operation)
            if self._is_decorated:  # its fingerprint is the hash of a name that may have changed
                return
        if row.fingerprint and self._fingerprints[0] and row.fingerprint not in self._fingerprints:
            raise make_key_reused_error(self.id)

    def load_result_after_failure(self, error: Exception, reason: str) -> StoredResult | None:
        """Return the stored result if the request has committed even though this attempt raised ``error``.

        This can happen in two ways:

        - A duplicate request fails before it inserts the key, for example because the original took the last item.
        - A one-phase commit succeeds, but its connection is lost.

        Otherwise try to record the attempt and ``reason``, and return None. Raises KeyReused or RequestInProgress.
        """
        store, txid, self.txid = self.home.opened, self.txid, None
        if store is None or txid is None or isinstance(error, InDoubt):
            return None
        is_unsure = not self.has_met_key or isinstance(error, ConnectionLost)
        try:
            with store.convert_errors():
                if is_unsure:
                    self._wait_for_key(store, txid)
                if (is_unsure or self.is_duplicate) and (stored := self.load_stored_result()) is not None:
                    return stored
                if is_unsure:
                    self.doubt = None
                store.record_attempt(self.id, str(txid), reason, txid.ms)
        except RequestInProgress:
            raise
        except Unavailable, ConfigError:
            pass  # the caller reports ``error``
        return None

    def _wait_for_key(self, store: Store, txid: TxId, lease: KeyLease | None = None) -> bool:
        """Wait for ``lease`` and the key's other transactions, and return whether the key is unused."""
        wait_s = self._timeout if lease and store.file else self.wait_ms / 1000  # in SQLite, any writer blocks the key
        until, row = monotonic() + wait_s, self.build_key_row(store)._replace(txid=str(txid))
        while True:
            if lease is None or lease.try_acquire():
                lease, left_ms = None, max(1, round((until - monotonic()) * 1000))
                if (is_unused := store.wait_for_key(row, left_ms)) is not None:
                    return is_unused
            if monotonic() >= until:
                raise self.make_in_progress_error()
            sleep(_POLL_S)  # a lease cannot be awaited, and SQLite does not wait for a prepared branch

    async def lease_key(self, store: Store) -> None:
        """Wait for the key's other attempts, and make later ones wait until ``release_lease``.

        Raises RequestInProgress if this attempt is a duplicate.
        """
        assert self.txid is not None
        self._lease = KeyLease(store, self.id, self.txid, self._timeout)
        with store.convert_errors(), suppress(RequestInProgress):
            if await self.call(self._wait_for_key, store, self.txid, self._lease):
                return
        self.has_met_key = self.is_duplicate = True
        raise self.make_in_progress_error()

    async def release_lease(self) -> None:
        """Release the lease, if there is one. Call this when the attempt has inserted the key, and when it ends."""
        if self._lease is not None and not self.is_child():
            await self.call(self._lease.release)
            self._lease = None

    def on_committed(self) -> None:
        """Record that the latest attempt committed, and wake a worker if it scheduled tasks. This does not block."""
        self.open_steps -= self.kept_steps
        self._wake_worker()

    def on_prepared(self) -> Callable[[bool | None], None] | None:
        """Record that a joined request has prepared, and return a hook to run once the outcome is known.

        The hook triggers the request's tasks or undos. The steps cannot be undone before the outcome is known, because
        the prepared branch holds their claims.

        Returns None if the request has no tasks and no open steps.
        """
        steps = self.open_steps.copy()
        self.open_steps.clear()

        def trigger_jobs(is_committed: bool | None) -> None:
            if is_committed:
                self._wake_worker()
            if is_committed is not None and (ids := steps - self.kept_steps if is_committed else steps):
                store = self.home.open()
                with suppress(SqlError, ConnectionLost):  # they are undone after their grace period
                    store.steps.update(store.steps.where_owned_by(ids, self._attempts), due_ms=store.now_ms())

        return trigger_jobs if steps or self.has_tasks else None

    def _wake_worker(self) -> None:
        worker = self.services.settings.worker
        if self.has_tasks and not (worker and worker.wake()) and (store := self.home.opened) is not None:
            store.wakeups.send()

    def must_undo(self, error: BaseException | None) -> bool:
        """Return whether to undo the open steps now. ``error`` is the request's exception, or None on success.

        The result is False if the request may still commit, was interrupted, or is in a forked child. A worker then
        undoes any uncommitted steps after their grace period.
        """
        may_commit = isinstance(error, InDoubt | RequestInProgress)
        is_interrupted = error is not None and not isinstance(error, Exception)
        return bool(self.open_steps) and not may_commit and not is_interrupted and not self.is_child()

    def wait_for_calls(self, ids: Iterable[str], until: float) -> None:
        """Wait until these step functions return, or until the monotonic time ``until``."""
        for ended in [each for step_id in ids if step_id in self.known for each in self.known[step_id].calls]:
            ended.wait(max(0.0, until - monotonic()))

    def undo(self, only: set[str] | None = None) -> None:
        """Undo the request's uncommitted steps.

        If ``only`` is given, an open step is undone only if its id is in that set. The steps in ``blocking_steps`` are
        undone regardless of ``only``. If an undo fails, a worker retries it later.
        """
        ids, blocking = self.open_steps & (self.open_steps if only is None else only), self.blocking_steps
        self.open_steps -= ids
        self.blocking_steps = set()
        self.wait_for_calls(ids, monotonic() + limits.UNDO_ORDER_WAIT_MS / 1000)
        store = self.home.open()
        undoer = Undoer(store, self.known)
        try:
            if blocking:
                undoer.undo_before_call(self.id, blocking)
            if ids:
                undoer.undo_now(self.id, ids, self._attempts)
        except (SqlError, ConnectionLost) as error:
            _log.warning(
                "some steps could not be undone immediately, so a worker will undo them later: %s",
                store.resource.scrub(str(error)),
            )


def fingerprint_digests(fingerprint: object) -> tuple[str, ...]:
    """Return all hashes that match ``fingerprint``.

    The first is stored with new keys, and is empty if ``fingerprint`` is None. An existing key may have any of
    them.
    """
    if isinstance(fingerprint, HttpFingerprint):
        return (fingerprint.digest,)
    if isinstance(fingerprint, OperationId):
        return tuple(values.fingerprints(name)[0] for name in dict.fromkeys([fingerprint.name, fingerprint.here]))
    return ("",) if fingerprint is None else values.fingerprints(fingerprint)


class KeyUsedWithoutScope(KeyReused):
    """The request may have committed before its view had a scope, so its caller must not send it with a new key."""


def make_key_reused_error(request: RequestId) -> KeyReused:
    return KeyReused(f"the key {request.key!r} was used for another request; use a new key. Nothing was done")


def make_other_operation_error(request: RequestId, stored: str) -> KeyReused:
    """Return the error for a key whose ``operation`` column names another operation."""
    if stored.startswith(_HTTP_OPERATION_PREFIX):
        return make_key_reused_error(request)
    name = operations.make_declaration(stored)
    return KeyReused(
        f"the key {request.key!r} was used for another operation ({name}), which has committed. Nothing was done. If "
        'this is a different operation, give it its own keys, such as "cancel-4711". If it is the same one, renamed '
        f'or called from another place, pass operation="{name}"'
    )


def validate_request_id(key: object, scope: object) -> RequestId:
    """Return a RequestId. Raises LocalProtocolError if the key or scope is invalid."""
    if isinstance(scope, int | UUID) and not isinstance(scope, bool):
        scope = str(scope)
    for name, text, least in (("key", key, 1), ("scope", scope, 0)):
        is_valid = isinstance(text, str) and least <= len(text) <= limits.REQUEST_KEY_LENGTH_MAX
        if not (is_valid and isinstance(text, str) and is_printable(text) and text == text.strip()):
            shown = repr(text) if len(repr(text)) <= 60 else f"{text!r:.56}...{repr(text)[-1]}"
            raise LocalProtocolError(
                f"the {name} {shown} is invalid: use a str of {least} to {limits.REQUEST_KEY_LENGTH_MAX} printable "
                "characters, without leading or trailing spaces. Nothing was done"
            )
    return RequestId(str(key), str(scope))
