"""The example bank's participant. raftcoord/participants/sqlite/__init__.py describes its behaviour."""

import hashlib
import os
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgpack

from raftcoord import limits
from raftcoord.core import participant as table
from raftcoord.core.participant import COPY_ADVICE, TABLE, Action, Ask, BranchState
from raftcoord.errors import INVALID_PAYLOAD_CODE, LocalProtocolError, RaftcoordError, StorageError, broken
from raftcoord.participants.interface import (
    Abort,
    AlreadyCommitted,
    BranchLost,
    Commit,
    NotPrepared,
    ParticipantFailed,
    Prepare,
    Reply,
    Request,
    WrongCluster,
    votes,
)
from raftcoord.participants.interface.clusters import SeveralClusters, describe_cluster
from raftcoord.participants.interface.history import StoreHistory
from raftcoord.participants.interface.pruning import pruning_bound_ms
from raftcoord.participants.interface.votes import payload_mismatch_vote
from raftcoord.participants.sqlite import operations
from raftcoord.participants.sqlite.accounts import AccountsFile, BranchKey, Changes, PreparedBranch, WriteRefused
from raftcoord.participants.sqlite.locks import Locks
from raftcoord.participants.sqlite.operations import AccountOperation, PayloadRefused
from raftcoord.types import Payload, TxId, Verdict, Vote, txid_lower_bound, validate_cluster_id

PRUNE_BATCH_MIN: Final = 64
"""Each batch deletes at most this many expired txids, plus one per request."""


_STATE_BY_VERDICT: Final = {Verdict.COMMIT: BranchState.COMMITTED, Verdict.ABORT: BranchState.ABORTED}


class _WaitingPrepare(NamedTuple):
    """A prepare that waits for its locks. ``requests`` has more than one element if it was repeated."""

    requests: list[Prepare]
    digest: bytes
    operations: tuple[AccountOperation, ...]
    until_ms: int


class SqliteParticipant(SeveralClusters):
    """A participant that stores accounts in a SQLite file.

    Args:
        path: The SQLite file, which is created if it is missing.
        retention_ms: How long finished txids are stored.
        lock_wait_ms: How long a prepare request waits for a lock.
        lock_waiters_max: The maximum number of waiting prepare requests.

    Raises:
        ConfigError: The file is in use, is not writable, or belongs to another program.
        CorruptionError: The file is damaged.
        StorageError: A disk operation failed.
    """

    _can_return_payloads = True

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        wall_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000,
        retention_ms: int = limits.PARTICIPANT_RETENTION_MS,
        entropy: Callable[[int], bytes] = os.urandom,
        lock_wait_ms: int = limits.LOCK_WAIT_MS,
        lock_waiters_max: int = limits.LOCK_WAITERS_MAX,
    ) -> None:
        self._file = AccountsFile(Path(path))
        self._wall_ms = wall_ms
        self._retention_ms = retention_ms
        self._entropy = entropy
        self._lock_wait_ms = lock_wait_ms
        self._lock_waiters_max = lock_waiters_max
        self._suffix = b""
        """The suffix of the selected cluster's branch keys; see ``_select_cluster``."""
        self._suffixes = {"": b""}
        """Each cluster's suffix, keyed by its name. A stop needs it even if a failure has closed the file."""
        self._sweeps: dict[bytes, int] = {}
        """The number of ``prepared`` calls for each cluster that a worker serves, keyed by its suffix."""
        self._newest_at_start_ms: int | None = None
        """The time of the newest finished txid before the workers' first batch."""
        self._failure: RaftcoordError | None = None
        self._changes = Changes()
        self._replies: list[tuple[Request, Reply]] = []  # replies from the current batch
        self._deferred_replies: list[
            tuple[Request, Reply]
        ] = []  # replies from earlier batches, for the next call of run
        self._waiting: dict[TxId, _WaitingPrepare] = {}
        self._histories: dict[bytes, StoreHistory] = defaultdict(StoreHistory)
        """Each cluster's history, keyed by its suffix. The file is locked, so it can change only between two starts."""
        try:
            self._load()
            self._file.index_unnormalized_names(key for branch in self._prepared.values() for key in branch.keys)
        except BaseException:
            self._file.close()
            raise

    def _load(self) -> None:
        self._cluster = self._file.read_meta("cluster").decode("ascii", "replace")
        self._forgotten = self._file.read_meta("forgotten")
        self._prepared = dict(self._file.iter_prepared())
        self._locks = Locks()
        for txid, branch in self._prepared.items():
            self._locks.acquire(txid, branch.keys)

    def close(self) -> None:
        """Release the file. Prepared branches stay prepared."""
        self._file.close()

    # -- accounts; these methods can be called from any thread ----------------------------------------------------

    def balance(self, key: str) -> int | None:
        """Return the committed amount, or None if there is no such account."""
        rows = self._file.query("SELECT amount FROM accounts WHERE key = ?", (self._file.stored_name(key),))
        return int(rows[0][0]) if rows else None

    def balances(self) -> dict[str, int]:
        """Return the committed amount of every account."""
        rows = self._file.query("SELECT key, amount FROM accounts ORDER BY key")
        return {str(key): int(amount) for key, amount in rows}

    def total(self) -> int:
        """Return the sum of all committed amounts."""
        return sum(self.balances().values())

    def finished(self, txid: TxId) -> Verdict | None:
        """Return the stored outcome of ``txid``, or None if it has no outcome or its record was deleted."""
        sql = "SELECT verdict FROM finished WHERE txid BETWEEN ? AND ? ORDER BY txid"
        rows = self._file.query(sql, (txid, txid + b"\xff" * 8))  # a BranchKey ends with its cluster's id
        return Verdict(int(rows[0][0])) if rows else None

    def open_account(self, key: str, amount: int) -> None:
        """Create an account outside any transaction. See open_accounts."""
        self.open_accounts({key: amount})

    def open_accounts(self, accounts: Mapping[str, int]) -> None:
        """Create accounts in one commit.

        Do not call this method while the participant is being served.

        Raises:
            LocalProtocolError: One of the accounts already exists.
        """
        amounts: dict[str, int | None] = {}
        for key, amount in accounts.items():
            try:
                (operation,) = operations.parse([{"op": "set", "key": key, "amount": amount}], self._file.stored_name)
            except PayloadRefused as refused:
                raise LocalProtocolError(f"the account cannot be opened: {refused}") from None
            exists = operation.key in amounts or self._file.read_amount(operation.key) is not None
            if exists or self._locks.owner(operation.key) is not None:
                raise LocalProtocolError(
                    f"account {key!r} already exists or is locked by a transaction; nothing was changed"
                )
            amounts[operation.key] = amount
        self._file.write(Changes(amounts=amounts, meta={"opened": b"1"}))

    def open_accounts_once(self, accounts: Mapping[str, int]) -> bool:
        """Create accounts unless this file has had accounts before, and return whether they were created.

        This lets you use the same command line every time you start the participant.
        """
        if self._file.read_meta("opened"):
            return False
        self.open_accounts(accounts)
        return True

    # -- the interface --------------------------------------------------------------------------------------------

    def identity(self) -> str:
        """Return the file's identity, which is created on the first call."""
        identity = self._file.read_identity()
        if not identity:
            identity = self._entropy(16).hex()
            self._file.write(Changes(meta={"identity": identity.encode()}))
        return identity

    def cluster(self) -> str:
        """Return the id of the cluster that the file belongs to, or ""."""
        return self._cluster

    def join(self, cluster: str) -> None:
        """Store the cluster's id, or raise WrongCluster if another one is stored."""
        validate_cluster_id(cluster)
        if self._cluster and self._cluster != cluster:
            raise WrongCluster(
                f"{self._file.path} belongs to cluster {self._cluster}, not to {cluster}. {COPY_ADVICE}. Otherwise, "
                "connect the participant to its original cluster, or give it a new file with --db"
            )
        if not self._cluster:
            with self._escalate_write_failure():
                self._file.write(Changes(meta={"cluster": cluster.encode()}))
            self._cluster = cluster

    def cluster_named(self, name: str) -> str:
        """Return the id of the cluster with this name, or "" if none is stored."""
        return self._file.read_cluster_id(name)

    def name_of(self, cluster: str) -> str:
        """Return the stored name of the cluster with this id, or ""."""
        return self._file.read_cluster_name(cluster)

    def name_cluster(self, name: str, cluster: str) -> None:
        """Store the id of the cluster ``name``, unless an id is already stored."""
        if not self._file.read_cluster_id(name):
            with self._escalate_write_failure():
                self._file.store_cluster_id(name, validate_cluster_id(cluster))

    @contextmanager
    def _escalate_write_failure(self) -> Iterator[None]:
        """Convert a fatal write error in the block to ParticipantFailed.

        Every StorageError except WriteRefused is fatal. Without the conversion, the worker would treat the error as
        temporary and retry.
        """
        try:
            yield
        except WriteRefused:
            raise
        except StorageError as error:
            raise ParticipantFailed(str(error)) from None

    def count_prepared(self) -> Mapping[str, int]:
        """Return the number of prepared branches for each cluster id."""
        return Counter(self._cluster_of(key) for key in self._prepared)

    def _select_cluster(self, name: str) -> None:
        if name not in self._suffixes:
            self._suffixes[name] = bytes.fromhex(self._file.read_cluster_id(name))
        self._suffix = self._suffixes[name]

    def _cluster_of(self, key: TxId) -> str:
        return key[16:].hex() or self._cluster

    def _branch_key(self, txid: TxId) -> TxId:
        return BranchKey(txid + self._suffix) if self._suffix else txid

    def prepare(self, txid: TxId, payload: Payload) -> Vote:
        """Vote without waiting for locks. If another transaction has locked an account, the vote is no."""
        reply = self._serve_single(Prepare(txid, payload, self._wall_ms() + self._lock_wait_ms))
        return reply if isinstance(reply, Vote) else broken("prepare did not return a vote")

    def commit(self, txid: TxId) -> None:
        """Commit a prepared branch, and sync the file."""
        self._serve_single(Commit(txid))

    def abort(self, txid: TxId) -> None:
        """Abort a prepared branch. An unknown txid is stored as aborted."""
        self._serve_single(Abort(txid))

    def prepared(self) -> Collection[TxId]:
        """Return the txids of all prepared branches."""
        if self._suffix in self._sweeps:
            self._sweeps[self._suffix] += 1
        self._file.checkpoint()
        return self._list_for_operator()

    def _list_for_operator(self) -> Collection[TxId]:
        return tuple(TxId(key[:16]) for key in self._prepared if key[16:] == self._suffix)

    def _read_for_operator(self, txid: TxId) -> dict[str, Any] | None:
        branch = self._prepared.get(self._branch_key(txid))
        return None if branch is None else {"payload": branch.describe(), "result": None}

    def _get_store_history(self) -> StoreHistory:
        return self._histories[self._suffix]

    def _verify_store_history(self) -> None:
        self._get_store_history().verify(
            lambda txids: {txid: self._branch_state(self._branch_key(txid), 0) for txid in txids}
        )

    def _start_threads(self, on_reply: Callable[[], None]) -> bool:
        if not self._sweeps:
            self._newest_at_start_ms = None
        self._sweeps[self._suffix] = 0
        return False

    def _stop_threads(self) -> Sequence[tuple[Request, Reply]]:
        self._sweeps.pop(self._suffix, None)
        return ()

    def due_ms(self) -> int | None:
        """Return the time at which the next waiting prepare times out, or the current time if replies are ready."""
        if self._deferred_replies:
            return self._wall_ms()
        return min((waiting.until_ms for waiting in self._waiting.values()), default=None)

    def run(self, batch: Sequence[Request]) -> Sequence[tuple[Request, Reply]]:
        """Serve a batch with one commit. Raises StorageError if the participant must be reopened."""
        if self._failure is not None:
            raise self._failure
        try:
            self._serve_batch(batch, self._wall_ms())
        except RaftcoordError as error:
            self._failure = error
            self._file.close()
            raise
        replies, self._deferred_replies, self._replies = self._deferred_replies + self._replies, [], []
        return replies

    def _serve_batch(self, batch: Sequence[Request], now_ms: int) -> None:
        with self._file.read_transaction():
            for request in batch:
                self._stage_request(request, now_ms)
            self._expire_waiters(now_ms)
            self._prune_finished(now_ms, PRUNE_BATCH_MIN + len(batch))
        try:
            if self._changes:
                self._file.write(self._changes)
        except WriteRefused as error:
            self._undo_batch(error)
        self._changes = Changes()

    def _serve_single(self, request: Request) -> Reply:
        replies = self.run([request])
        own = [reply for other, reply in replies if other is request]
        self._deferred_replies = [(other, reply) for other, reply in replies if other is not request]
        if not own:  # the request is blocked on a lock, but this call cannot wait
            key = self._branch_key(request.txid)
            vote = votes.busy_vote(f"{self._describe_blocker(key)}: try again later")
            others = self._waiting[key].requests
            others[:] = [other for other in others if other is not request]
            if not others:
                self._release_locks(key)
            return vote
        if isinstance(own[0], RaftcoordError):
            raise own[0]
        return own[0]

    # -- a batch, in memory ---------------------------------------------------------------------------------------

    def _stage_request(self, request: Request, now_ms: int) -> None:
        key = self._branch_key(request.txid)
        state = self._branch_state(key, now_ms)
        if isinstance(request, Prepare):
            self._stage_prepare(request, key, TABLE[state, Ask.PREPARE].action, state, now_ms)
        else:
            ask = Ask.COMMIT if isinstance(request, Commit) else Ask.ABORT
            self._stage_outcome(request, key, TABLE[state, ask].action, state, now_ms)

    def _branch_state(self, txid: TxId, now_ms: int) -> BranchState:
        if txid in self._prepared:
            return BranchState.PREPARED
        staged = self._changes.finished.get(txid)
        if (ended := staged[0] if staged else self._file.read_outcome(txid)) is not None:
            return _STATE_BY_VERDICT[ended]
        return table.state_without_record(txid, self._forgotten, now_ms, self._retention_ms)

    def _stage_prepare(self, request: Prepare, txid: TxId, action: Action, state: BranchState, now_ms: int) -> None:
        if action is Action.REFUSE:
            self._reply(request, votes.already_finished_vote(state, txid))
            return
        try:
            parsed = operations.parse(request.payload, self._file.stored_name)
        except PayloadRefused as refused:
            self._reply(request, Vote.no(str(refused), INVALID_PAYLOAD_CODE))
            return
        digest = hashlib.blake2b(msgpack.packb(parsed), digest_size=16).digest()
        if action is Action.VOTE_AGAIN:
            same = self._prepared[txid].digest == digest
            self._reply(request, Vote.yes() if same else payload_mismatch_vote(txid))
        elif txid in self._waiting:
            waiting = self._waiting[txid]
            if waiting.digest == digest:
                waiting.requests.append(request)
            else:
                self._reply(request, payload_mismatch_vote(txid))
        elif request.deadline_ms <= now_ms:
            self._reply(request, votes.late_vote("nothing was done"))
        elif refusal := next(filter(None, (each.refusal for each in self._histories.values())), ""):
            self._reply(request, votes.busy_vote(refusal))
        elif self._locks.acquire(txid, [operation.key for operation in parsed]):
            if not self._evaluate_and_vote(txid, [request], digest, parsed):
                self._release_locks(txid)
        else:
            self._queue_for_locks(request, txid, digest, parsed, now_ms)

    def _queue_for_locks(
        self, request: Prepare, txid: TxId, digest: bytes, parsed: tuple[AccountOperation, ...], now_ms: int
    ) -> None:
        if len(self._waiting) >= self._lock_waiters_max:
            reason = (
                f"{self._describe_blocker(txid)}, and {len(self._waiting)} other requests are waiting for locks: try "
                "again later"
            )
            self._locks.release(txid)
            self._reply(request, votes.busy_vote(reason))
            return
        wait_ms = limits.LOCK_WAIT_OLDER_MS if self._locks.waits_for_younger(txid) else self._lock_wait_ms
        latest_ms = max(now_ms, request.deadline_ms - limits.LOCK_REFUSAL_MS)
        self._waiting[txid] = _WaitingPrepare([request], digest, parsed, min(now_ms + wait_ms, latest_ms))

    def _evaluate_and_vote(
        self, txid: TxId, requests: list[Prepare], digest: bytes, parsed: tuple[AccountOperation, ...]
    ) -> bool:
        """Run the operations of a transaction that has its locks, and vote. Returns whether it keeps the locks."""
        try:
            writes = operations.evaluate(parsed, self._current_amount)
        except PayloadRefused as refused:
            vote = Vote.no(str(refused))
        else:
            vote = Vote.yes() if writes else Vote.read_only()
            if writes:
                branch = PreparedBranch(digest, tuple(dict.fromkeys(operation.key for operation in parsed)), writes)
                self._prepared[txid] = self._changes.prepared[txid] = branch
        for request in requests:
            self._reply(request, vote)
        return txid in self._prepared

    def _stage_outcome(
        self, request: Commit | Abort, txid: TxId, action: Action, state: BranchState, now_ms: int
    ) -> None:
        match action:
            case Action.COMMIT:
                self._changes.amounts.update(self._prepared[txid].writes)
                self._mark_finished(txid, Verdict.COMMIT, now_ms)
            case Action.UNDO | Action.TOMBSTONE:
                self._mark_finished(txid, Verdict.ABORT, now_ms)
            case Action.NOT_PREPARED:
                error = BranchLost if state is BranchState.UNKNOWN else NotPrepared
                self._reply(request, error(table.not_prepared_message(state, txid)))
                return
            case Action.ALREADY_COMMITTED:
                self._reply(request, AlreadyCommitted(table.already_committed_message(txid)))
                return
        self._reply(request, None)

    def _mark_finished(self, txid: TxId, verdict: Verdict, now_ms: int) -> None:
        if self._prepared.pop(txid, None) is not None and self._changes.prepared.pop(txid, None) is None:
            self._changes.prepared[txid] = None  # an earlier batch has written the branch
        self._changes.finished[txid] = (verdict, now_ms)
        if txid in self._waiting:
            for request in self._waiting[txid].requests:
                self._reply(request, votes.already_finished_vote(_STATE_BY_VERDICT[verdict], txid))
        self._release_locks(txid)

    def _release_locks(self, txid: TxId) -> None:
        """Release the locks of ``txid``, and vote on the transactions that this unblocks."""
        self._waiting.pop(txid, None)
        granted = deque(self._locks.release(txid))
        while granted:
            txid = granted.popleft()
            waiting = self._waiting.pop(txid)
            if not self._evaluate_and_vote(txid, waiting.requests, waiting.digest, waiting.operations):
                granted.extend(self._locks.release(txid))

    def _expire_waiters(self, now_ms: int) -> None:
        for txid in [txid for txid, waiting in self._waiting.items() if waiting.until_ms <= now_ms]:
            if (waiting := self._waiting.get(txid)) is None:  # unblocked by an earlier timeout in this loop
                continue
            vote = votes.busy_vote(f"{self._describe_blocker(txid)}: try again later")
            for request in waiting.requests:
                self._reply(request, vote)
            self._release_locks(txid)

    def _describe_blocker(self, txid: TxId) -> str:
        key, holder = self._locks.blocker(txid)
        reason = f"account {key!r} is locked by transaction {holder}"
        if holder[16:] == txid[16:]:
            return reason
        cluster = self._cluster_of(holder)
        return f"{reason} of {describe_cluster(self._file.read_cluster_name(cluster), cluster)}"

    def _current_amount(self, key: str) -> int | None:
        amounts = self._changes.amounts
        return amounts[key] if key in amounts else self._file.read_amount(key)

    def _reply(self, request: Request, reply: Reply) -> None:
        self._replies.append((request, reply))

    # -- the end of a batch ---------------------------------------------------------------------------------------

    def _read_newest_at_start_ms(self) -> int:
        if self._newest_at_start_ms is None:
            self._newest_at_start_ms = self._file.newest_finished_ms()
        return self._newest_at_start_ms

    def _prune_finished(self, now_ms: int, limit: int) -> None:
        """Mark up to ``limit`` expired txids for deletion with the current batch.

        A txid has expired if both its creation time and its finish time are older than the retention period.
        """
        is_first = min(self._sweeps.values(), default=2) < 2  # until each worker's second sweep
        bound_ms = pruning_bound_ms(now_ms - self._retention_ms, is_first, self._read_newest_at_start_ms)
        if bound_ms <= 0:
            return
        self._changes.forget = self._file.list_finished_before(txid_lower_bound(bound_ms), bound_ms, limit)
        if self._changes.forget and self._changes.forget[-1] > self._forgotten:
            self._forgotten = self._changes.forget[-1]
            self._changes.meta["forgotten"] = self._forgotten

    def _undo_batch(self, error: WriteRefused) -> None:
        """Reload the state from the file, and fail the whole batch and all waiting requests with ``error``."""
        answered = [request for request, _ in self._replies]
        answered += [request for waiting in self._waiting.values() for request in waiting.requests]
        self._replies = [(request, error) for request in answered]
        self._waiting.clear()
        self._load()
