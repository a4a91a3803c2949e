"""The SQLite participant: votes, locks, stored txids and refusals."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord import limits
from raftcoord.errors import AbortCause, ConfigError, CorruptionError, LocalProtocolError, StorageError
from raftcoord.participants.interface import (
    Abort,
    AlreadyCommitted,
    Commit,
    NotPrepared,
    ParticipantFailed,
    Prepare,
    Reply,
    Request,
    WrongCluster,
)
from raftcoord.participants.sqlite.accounts import AccountsFile
from raftcoord.participants.sqlite.participant import PRUNE_BATCH_MIN, SqliteParticipant
from raftcoord.types import TxId, Verdict, Vote, VoteKind

START_MS = 1_700_000_000_000
DAY_MS = 24 * 3600 * 1000


class Clock:
    def __init__(self) -> None:
        self.ms = START_MS

    def __call__(self) -> int:
        return self.ms


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "bank.db"


Reopen = Callable[[], SqliteParticipant]


@pytest.fixture
def reopen(path: Path, clock: Clock) -> Iterator[Reopen]:
    opened: list[SqliteParticipant] = []

    def again() -> SqliteParticipant:
        for old in opened:
            old.close()
        opened.append(SqliteParticipant(path, wall_ms=clock))
        return opened[-1]

    yield again
    for old in opened:
        old.close()


@pytest.fixture
def bank(reopen: Reopen) -> SqliteParticipant:
    bank = reopen()
    bank.open_accounts({"alice": 100, "bob": 100})
    return bank


def txid(offset_ms: int = 0) -> TxId:
    return TxId.new(START_MS + offset_ms)


def add(key: str, amount: int) -> list[dict[str, Any]]:
    return [{"op": "add", "key": key, "amount": amount, "min": 0}]


def prepare(of: TxId, payload: object, within_ms: int = 60_000) -> Prepare:
    return Prepare(of, payload, START_MS + within_ms)


def answers(participant: SqliteParticipant, *batch: Request) -> list[tuple[Request, Reply]]:
    return list(participant.run(batch))


def reason(reply: Reply) -> str:
    assert isinstance(reply, Vote)
    assert reply.kind is VoteKind.NO
    return reply.reason


# -- votes and their effects


def test_balance_changes_only_on_commit(bank: SqliteParticipant) -> None:
    t = txid()
    assert bank.prepare(t, add("alice", -10)) == Vote.yes()
    assert bank.balance("alice") == 100
    bank.commit(t)
    assert bank.balances() == {"alice": 90, "bob": 100}
    assert bank.total() == 190
    assert bank.finished(t) is Verdict.COMMIT


def test_fence_refuses_older_tokens_permanently(bank: SqliteParticipant, reopen: Reopen) -> None:
    """A fence is not an account. Its token is stored if the branch commits."""

    def fenced(token: int) -> list[dict[str, Any]]:
        return [{"op": "fence", "key": "alice", "token": token}, *add("alice", 1)]

    for token, outcome in ((7, bank.commit), (9, bank.abort), (8, bank.commit), (8, bank.commit)):
        t = txid()
        assert bank.prepare(t, fenced(token)) == Vote.yes()
        outcome(t)
    assert bank.balances() == {"alice": 103, "bob": 100}
    again = reopen()
    refused = reason(again.prepare(txid(), fenced(7)))
    assert refused.startswith(
        "the lock for fence 'alice' was lost: a later holder has used token 8, and this transaction has token 7"
    )
    assert again.total() == 203
    assert "is not an integer" in reason(again.prepare(txid(), [{"op": "fence", "key": "alice", "token": "9"}]))


def test_abort_keeps_balances_and_releases_locks(bank: SqliteParticipant) -> None:
    t = txid()
    bank.prepare(t, add("alice", -10))
    bank.abort(t)
    assert bank.balance("alice") == 100
    assert bank.finished(t) is Verdict.ABORT
    assert bank.prepare(txid(), add("alice", -10)) == Vote.yes()


def test_txid_can_be_retried_after_no_vote(bank: SqliteParticipant) -> None:
    t = txid()
    assert "would leave -1" in reason(bank.prepare(t, add("alice", -101)))
    assert not bank.prepared()
    assert bank.prepare(t, add("alice", -100)) == Vote.yes()


def test_expect_only_payload_votes_read_only(bank: SqliteParticipant) -> None:
    t = txid()
    assert bank.prepare(t, [{"op": "expect", "key": "alice", "amount": 100}]) == Vote.read_only()
    assert not bank.prepared()
    assert bank.prepare(txid(), add("alice", -10)) == Vote.yes()


def test_payload_comparison_ignores_key_order(bank: SqliteParticipant) -> None:
    t = txid()
    assert bank.prepare(t, [{"op": "add", "key": "alice", "amount": 1}]) == Vote.yes()
    assert bank.prepare(t, [{"amount": 1, "key": "alice", "op": "add"}]) == Vote.yes()
    assert "with another payload" in reason(bank.prepare(t, [{"op": "add", "key": "alice", "amount": 2}]))
    bank.commit(t)
    assert bank.balance("alice") == 101


def test_transactions_create_and_delete_accounts(bank: SqliteParticipant, reopen: Reopen) -> None:
    first, second = txid(), txid()
    assert (
        bank.prepare(first, [{"op": "set", "key": "carol", "amount": 5}, {"op": "delete", "key": "bob"}]) == Vote.yes()
    )
    bank = reopen()
    bank.commit(first)
    assert bank.balances() == {"alice": 100, "carol": 5}
    assert bank.prepare(second, [{"op": "delete", "key": "carol"}]) == Vote.yes()
    bank.commit(second)
    assert bank.balances() == {"alice": 100}


# -- names in two forms


COMPOSED, DECOMPOSED = "Zo\u00eb", "Zoe\u0308"


def test_account_names_are_normalized_to_nfc(bank: SqliteParticipant) -> None:
    bank.open_accounts({DECOMPOSED: 100})
    assert bank.balances() == {"alice": 100, "bob": 100, COMPOSED: 100}
    assert bank.balance(DECOMPOSED) == bank.balance(COMPOSED) == 100
    with pytest.raises(LocalProtocolError, match="already exists"):
        bank.open_account(COMPOSED, 1)
    with pytest.raises(LocalProtocolError, match="already exists"):
        bank.open_accounts({"\u00e9": 1, "e\u0301": 1})
    first = txid()
    assert bank.prepare(first, add(COMPOSED, 1)).kind is VoteKind.YES
    assert "is locked by transaction" in bank.prepare(txid(), add(DECOMPOSED, 1)).reason
    bank.commit(first)
    assert bank.balance(DECOMPOSED) == 101


def test_legacy_nfd_account_is_found_by_both_forms(path: Path, reopen: Reopen) -> None:
    """Earlier releases did not normalize names."""
    bank = reopen()
    bank.open_account("alice", 100)
    bank.close()
    with sqlite3.connect(path) as db:
        db.execute("INSERT INTO accounts VALUES (?, 7)", (DECOMPOSED,))
    db.close()
    bank = reopen()
    for name in (COMPOSED, DECOMPOSED):
        of = txid()
        assert bank.prepare(of, add(name, 1)).kind is VoteKind.YES
        bank.commit(of)
    assert bank.balance(COMPOSED) == bank.balance(DECOMPOSED) == 9
    assert bank.balances() == {"alice": 100, DECOMPOSED: 9}


def test_legacy_nfc_and_nfd_accounts_stay_separate(path: Path, reopen: Reopen) -> None:
    reopen().close()
    with sqlite3.connect(path) as db:
        db.executemany("INSERT INTO accounts VALUES (?, ?)", [(COMPOSED, 1), (DECOMPOSED, 2)])
    db.close()
    bank = reopen()
    assert (bank.balance(COMPOSED), bank.balance(DECOMPOSED)) == (1, 2)


def test_legacy_nfd_branch_keeps_lock_and_commits(reopen: Reopen, monkeypatch: pytest.MonkeyPatch) -> None:
    payload = [{"op": "set", "key": DECOMPOSED, "amount": 5}]
    first = txid()
    with monkeypatch.context() as earlier:
        earlier.setattr(AccountsFile, "stored_name", lambda self, key: key)
        assert reopen().prepare(first, payload).kind is VoteKind.YES
    bank = reopen()
    assert bank.prepare(first, payload).kind is VoteKind.YES
    assert "is locked by transaction" in bank.prepare(txid(), add(COMPOSED, 1)).reason
    bank.commit(first)
    assert bank.balance(COMPOSED) == 5


def test_legacy_nfd_fence_refuses_older_tokens(reopen: Reopen, monkeypatch: pytest.MonkeyPatch) -> None:
    def fence(name: str, token: int) -> list[dict[str, Any]]:
        return [{"op": "fence", "key": name, "token": token}]

    with monkeypatch.context() as earlier:
        earlier.setattr(AccountsFile, "stored_name", lambda self, key: key)
        bank, of = reopen(), txid()
        bank.prepare(of, fence(DECOMPOSED, 9))
        bank.commit(of)
    bank = reopen()
    for name in (COMPOSED, DECOMPOSED):
        assert "a later holder has used token" in bank.prepare(txid(), fence(name, 5)).reason


def test_prepare_past_its_deadline_is_refused(bank: SqliteParticipant, clock: Clock) -> None:
    on_time, late = txid(), txid()
    clock.ms += 1
    replies = answers(bank, prepare(on_time, add("alice", 1), 2), prepare(late, add("bob", 1), 1))
    assert replies[0][1] == Vote.yes()
    assert "came after its deadline" in reason(replies[1][1])


# -- one batch


def test_batch_replies_keep_order_and_request_identity(bank: SqliteParticipant) -> None:
    t = txid()
    batch = [
        prepare(t, add("alice", -10)),
        Commit(t),
        Commit(t),
        prepare(t, add("alice", -10)),
        Commit(txid()),
        Abort(txid()),
    ]
    replies = answers(bank, *batch)
    assert [request for request, _ in replies] == batch
    assert all(request is mine for (request, _), mine in zip(replies, batch, strict=True))
    assert [reply for _, reply in replies[:3]] == [Vote.yes(), None, None]
    assert "already committed" in reason(replies[3][1])
    assert isinstance(replies[4][1], NotPrepared)
    assert replies[5][1] is None
    assert bank.balance("alice") == 90


def test_branch_can_prepare_and_commit_in_one_batch(bank: SqliteParticipant, reopen: Reopen) -> None:
    first, second = txid(), txid()
    answers(bank, prepare(first, add("alice", -10)), Commit(first), prepare(second, add("alice", -10)), Abort(second))
    bank = reopen()
    assert not bank.prepared()
    assert bank.balance("alice") == 90


def test_request_sees_earlier_commit_in_same_batch(bank: SqliteParticipant) -> None:
    first, second = txid(), txid()
    replies = answers(bank, prepare(first, add("alice", -60)), Commit(first), prepare(second, add("alice", -60)))
    assert "account 'alice' has a balance of 40" in reason(replies[2][1])


# -- locks


def test_prepare_waits_for_lock_and_then_votes(bank: SqliteParticipant) -> None:
    first, second = txid(), txid(1)
    answers(bank, prepare(first, add("alice", -60)))
    waiting = prepare(second, add("alice", -60))
    assert answers(bank, waiting) == []
    commit = Commit(first)
    replies = {id(request): reply for request, reply in answers(bank, commit)}
    assert replies[id(commit)] is None
    assert "account 'alice' has a balance of 40" in reason(replies[id(waiting)])
    assert bank.due_ms() is None


def test_lock_timeout_votes_no(bank: SqliteParticipant, clock: Clock) -> None:
    first, second = txid(), txid(1)
    answers(bank, prepare(first, add("alice", -60)))
    assert answers(bank, prepare(second, add("alice", -60), within_ms=2 * limits.LOCK_WAIT_MS)) == []
    clock.ms += limits.LOCK_WAIT_MS - 1
    assert answers(bank) == []
    clock.ms += 1
    ((_, reply),) = answers(bank)
    assert reply == Vote.no(
        f"account 'alice' is locked by transaction {first}: try again later", cause=AbortCause.UNAVAILABLE
    )
    bank.commit(first)
    assert bank.balance("alice") == 40


def test_lock_wait_ends_before_deadline(bank: SqliteParticipant, clock: Clock) -> None:
    answers(bank, prepare(txid(), add("alice", -60)))
    assert answers(bank, prepare(txid(1), add("alice", -60), within_ms=100)) == []
    assert bank.due_ms() == START_MS + 100 - limits.LOCK_REFUSAL_MS


def test_lock_wait_is_shorter_if_holder_is_younger_transaction(bank: SqliteParticipant) -> None:
    answers(bank, prepare(txid(1), add("alice", -60)))
    assert answers(bank, prepare(txid(0), add("alice", -60))) == []
    assert bank.due_ms() == START_MS + limits.LOCK_WAIT_OLDER_MS


def test_one_of_two_deadlocked_transactions_commits(tmp_path: Path, clock: Clock) -> None:
    older, younger = txid(0), txid(1)
    banks = [SqliteParticipant(tmp_path / f"{i}.db", wall_ms=clock) for i in range(2)]
    for each in banks:
        each.open_account("alice", 100)
    answers(banks[0], prepare(older, add("alice", 1)))
    answers(banks[1], prepare(younger, add("alice", 1)))
    assert answers(banks[0], prepare(younger, add("alice", 1))) == []
    assert answers(banks[1], prepare(older, add("alice", 1))) == []
    clock.ms += limits.LOCK_WAIT_OLDER_MS
    assert answers(banks[0]) == []
    ((_, reply),) = answers(banks[1])
    assert str(younger) in reason(reply)
    replies = answers(banks[0], Abort(older))
    assert Vote.yes() in [reply for _, reply in replies]
    for each in banks:
        each.close()


def test_abort_cancels_waiting_prepare(bank: SqliteParticipant) -> None:
    first, second = txid(), txid(1)
    answers(bank, prepare(first, add("alice", 1)))
    waiting = prepare(second, add("alice", 1))
    answers(bank, waiting)
    replies = answers(bank, Abort(second))
    assert "already aborted" in reason(next(reply for request, reply in replies if request is waiting))
    assert bank.finished(second) is Verdict.ABORT
    assert [reply for _, reply in answers(bank, Abort(first))] == [None]


def test_duplicate_waiting_prepare_gets_same_vote(bank: SqliteParticipant) -> None:
    first, second = txid(), txid(1)
    answers(bank, prepare(first, add("alice", 1)))
    once, again = prepare(second, add("alice", 1)), prepare(second, add("alice", 1))
    assert answers(bank, once, again) == []
    ((_, other),) = answers(bank, prepare(second, add("alice", 2)))
    assert "another payload" in reason(other)
    assert isinstance(other, Vote)
    assert other.cause.retryable  # a refusal would be final for the key of both requests
    replies = answers(bank, Abort(first))
    assert [(r is once or r is again, v) for r, v in replies if isinstance(r, Prepare)] == [(True, Vote.yes())] * 2


def test_all_lock_waiters_get_replies(bank: SqliteParticipant) -> None:
    first = txid()
    answers(bank, prepare(first, add("alice", -100)))
    waiting = [prepare(txid(i), add("alice", -1)) for i in range(1, 1500)]
    assert answers(bank, *waiting) == []
    assert len(answers(bank, Commit(first))) == 1500


def test_number_of_waiting_prepares_is_limited(path: Path, clock: Clock, bank: SqliteParticipant) -> None:
    bank.close()
    bank = SqliteParticipant(path, wall_ms=clock, lock_waiters_max=2)
    answers(bank, prepare(txid(), add("alice", 1)))
    assert answers(bank, prepare(txid(1), add("alice", 1)), prepare(txid(2), add("alice", 1))) == []
    ((_, reply),) = answers(bank, prepare(txid(3), add("alice", 1)))
    assert "2 other requests are waiting for locks" in reason(reply)


def test_direct_prepare_does_not_wait_for_locks(bank: SqliteParticipant) -> None:
    first = txid()
    bank.prepare(first, add("alice", 1))
    assert "is locked by transaction" in reason(bank.prepare(txid(1), add("alice", 1)))
    assert bank.due_ms() is None
    bank.commit(first)
    assert bank.prepare(txid(2), add("alice", 1)) == Vote.yes()


def test_locks_are_restored_after_restart(bank: SqliteParticipant, reopen: Reopen) -> None:
    first = txid()
    bank.prepare(first, [*add("alice", 1), {"op": "expect", "key": "bob", "amount": 100}])
    bank = reopen()
    assert list(bank.prepared()) == [first]
    for key in ("alice", "bob"):
        assert f"locked by transaction {first}" in reason(bank.prepare(txid(1), add(key, 1)))
    bank.abort(first)
    assert bank.prepare(txid(2), add("bob", 1)) == Vote.yes()


# -- what is remembered, and for how long


def test_conflicting_outcomes_raise(bank: SqliteParticipant) -> None:
    done, undone = txid(), txid()
    bank.prepare(done, add("alice", 1))
    bank.commit(done)
    bank.abort(undone)
    with pytest.raises(AlreadyCommitted, match="it is committed here"):
        bank.abort(done)
    with pytest.raises(NotPrepared, match="it was aborted here"):
        bank.commit(undone)
    assert bank.balance("alice") == 101


def test_txid_older_than_retention_is_refused(bank: SqliteParticipant, clock: Clock) -> None:
    t = txid()
    clock.ms += limits.PARTICIPANT_RETENTION_MS
    assert bank.run([Prepare(t, add("alice", 1), clock.ms + 9)])[0][1] == Vote.yes()
    clock.ms += 1
    assert bank.prepare(t, add("alice", 1)) == Vote.yes()  # prepared branches do not expire
    assert "older than what this participant remembers" in reason(bank.prepare(txid(), add("bob", 1)))


def test_pruned_txids_stay_refused(bank: SqliteParticipant, clock: Clock) -> None:
    t = txid()
    bank.prepare(t, add("alice", 1))
    bank.commit(t)
    clock.ms += limits.PARTICIPANT_RETENTION_MS + 1
    bank.run([])
    assert bank.finished(t) is None
    with pytest.raises(NotPrepared, match="too old for a record"):
        bank.commit(t)
    assert "older than" in reason(bank.prepare(t, add("alice", 1)))
    assert bank.balance("alice") == 101


def test_pruned_txid_stays_refused_after_clock_reset(bank: SqliteParticipant, clock: Clock, reopen: Reopen) -> None:
    t = txid()
    bank.prepare(t, add("alice", 1))
    bank.commit(t)
    clock.ms += 30 * DAY_MS
    bank.run([])
    clock.ms = START_MS
    bank = reopen()
    assert "older than" in reason(bank.prepare(t, add("alice", 1)))
    assert bank.prepare(txid(1), add("alice", 1)) == Vote.yes()


def test_recently_finished_old_txid_is_kept(bank: SqliteParticipant, clock: Clock) -> None:
    t = txid()
    bank.prepare(t, add("alice", 1))
    clock.ms += limits.PARTICIPANT_RETENTION_MS + 1
    bank.commit(t)
    bank.run([])
    bank.commit(t)
    assert bank.balance("alice") == 101


def test_pruning_is_limited_per_batch(bank: SqliteParticipant, clock: Clock) -> None:
    bank.run([Abort(txid(i)) for i in range(PRUNE_BATCH_MIN + 2)])
    clock.ms += limits.PARTICIPANT_RETENTION_MS + PRUNE_BATCH_MIN + 2

    def remembered() -> int:
        return sum(bank.finished(TxId(row[0])) is not None for row in rows(bank, "SELECT txid FROM finished"))

    bank.run([])
    assert remembered() == 2
    bank.run([])
    assert remembered() == 0


def rows(bank: SqliteParticipant, sql: str) -> list[tuple[Any, ...]]:
    return bank._file.query(sql)


# -- the cluster, the file


def test_join_refuses_second_cluster(bank: SqliteParticipant, reopen: Reopen) -> None:
    bank.join("00000000000000aa")
    bank.join("00000000000000aa")
    with pytest.raises(WrongCluster, match="belongs to cluster 00000000000000aa"):
        bank.join("00000000000000bb")
    bank = reopen()
    with pytest.raises(WrongCluster, match="give it a new file"):
        bank.join("00000000000000bb")


def test_file_is_locked_exclusively(bank: SqliteParticipant, path: Path) -> None:
    with pytest.raises(ConfigError, match=r"is in use by another participant \(process \d+\)"):
        SqliteParticipant(path)
    bank.close()
    SqliteParticipant(path).close()


def test_open_accounts_once_is_idempotent(bank: SqliteParticipant, tmp_path: Path) -> None:
    with pytest.raises(LocalProtocolError, match="account 'bob' already exists"):
        bank.open_accounts({"carol": 1, "bob": 1})
    assert bank.balance("carol") is None
    assert not bank.open_accounts_once({"carol": 1})
    fresh = SqliteParticipant(tmp_path / "fresh.db")
    assert fresh.open_accounts_once({"carol": 1})
    assert not fresh.open_accounts_once({"carol": 1})
    assert fresh.total() == 1
    fresh.close()


@pytest.mark.parametrize(("key", "amount"), [("", 1), ("x", 1.5), ("x", True), ("x", 1 << 63)])
def test_invalid_account_is_not_opened(bank: SqliteParticipant, key: str, amount: int) -> None:
    with pytest.raises(LocalProtocolError, match="cannot be opened"):
        bank.open_account(key, amount)


def test_open_account_refuses_locked_key(bank: SqliteParticipant) -> None:
    bank.prepare(txid(), [{"op": "set", "key": "carol", "amount": 1}])
    with pytest.raises(LocalProtocolError, match="or is locked by a transaction"):
        bank.open_account("carol", 1)


def test_commit_is_synced_before_reply(bank: SqliteParticipant) -> None:
    # A kill -9 cannot show this. In WAL mode FULL (2) is enough; EXTRA (3) also holds where the file system has no WAL.
    assert bank._file._db.execute("PRAGMA journal_mode").fetchone() == ("wal",)
    assert bank._file._db.execute("PRAGMA synchronous").fetchone() == (3,)


def test_another_program_reads_while_participant_writes(bank: SqliteParticipant, path: Path) -> None:
    reader = sqlite3.connect(path, isolation_level=None)
    reader.execute("BEGIN")
    assert reader.execute("SELECT sum(amount) FROM accounts").fetchone() == (200,)
    t = txid()
    bank.prepare(t, add("alice", 1))
    bank.commit(t)
    assert reader.execute("SELECT sum(amount) FROM accounts").fetchone() == (200,)
    reader.execute("COMMIT")
    assert reader.execute("SELECT sum(amount) FROM accounts").fetchone() == (201,)
    reader.close()


def test_damaged_prepared_branch_is_refused_with_advice(bank: SqliteParticipant, path: Path, reopen: Reopen) -> None:
    t = txid()
    bank.prepare(t, add("alice", -10))
    bank.close()
    db = sqlite3.connect(path)
    record = bytearray(db.execute("SELECT record FROM prepared").fetchone()[0])
    record[-1] ^= 1
    db.execute("UPDATE prepared SET record = ?", (bytes(record),))
    db.commit()
    db.close()
    with pytest.raises(CorruptionError, match=f"raftcoord txn resolve {t}"):
        reopen()
    with pytest.raises(CorruptionError, match="DELETE FROM prepared"):  # and not that it is in use
        reopen()


def test_non_database_file_is_refused(path: Path, reopen: Reopen) -> None:
    path.write_bytes(before := b"these are not the bytes of a database" * 100)
    with pytest.raises(ConfigError, match="is not a SQLite database, and was not changed"):
        reopen()
    assert path.read_bytes() == before


def test_truncated_file_is_refused(bank: SqliteParticipant, path: Path, reopen: Reopen) -> None:
    bank.close()
    path.write_bytes(path.read_bytes()[:-5000])
    with pytest.raises(CorruptionError, match="is damaged"):
        reopen()


def test_foreign_or_newer_file_is_refused(path: Path, reopen: Reopen, tmp_path: Path) -> None:
    db = sqlite3.connect(path)
    db.execute("CREATE TABLE songs(title)")
    db.close()
    with pytest.raises(ConfigError, match="another program"):
        reopen()
    newer = tmp_path / "newer.db"
    SqliteParticipant(newer).close()
    db = sqlite3.connect(newer)
    db.execute("PRAGMA user_version = 3")
    db.close()
    with pytest.raises(ConfigError, match="newer version"):
        SqliteParticipant(newer)


def test_error_names_missing_directory(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="create the directory"):
        SqliteParticipant(tmp_path / "nowhere" / "bank.db")


# -- a disk that refuses


def fill_the_disk(bank: SqliteParticipant) -> None:
    """Make SQLite raise SQLITE_FULL for every further write, as it does for ENOSPC."""
    pages = bank._file._db.execute("PRAGMA page_count").fetchone()[0]
    bank._file._db.execute(f"PRAGMA max_page_count = {pages}")


def make_room(bank: SqliteParticipant) -> None:
    bank._file._db.execute("PRAGMA max_page_count = 1000000")


def test_full_disk_fails_whole_batch(bank: SqliteParticipant, reopen: Reopen) -> None:
    held, waiting = txid(), prepare(txid(1), add("alice", -1))
    bank.prepare(held, add("alice", -10))
    assert answers(bank, waiting) == []
    fill_the_disk(bank)
    large = [{"op": "set", "key": f"{i:0200}", "amount": i} for i in range(500)]
    batch = [Commit(held), prepare(txid(2), add("bob", 1)), prepare(txid(3), large)]
    replies = answers(bank, *batch)
    assert {id(request) for request, _ in replies} == {id(request) for request in (*batch, waiting)}
    assert all(isinstance(reply, StorageError) and "is full" in str(reply) for _, reply in replies)
    assert list(bank.prepared()) == [held]
    assert bank.balances() == {"alice": 100, "bob": 100}
    make_room(bank)
    assert [reply for _, reply in answers(bank, *batch)] == [None, Vote.yes(), Vote.yes()]
    assert reopen().balance("alice") == 90


def test_external_lock_fails_only_the_batch(bank: SqliteParticipant, path: Path) -> None:
    bank._file._db.execute("PRAGMA busy_timeout = 0")
    intruder = sqlite3.connect(path, isolation_level=None)
    intruder.execute("BEGIN IMMEDIATE")
    ((_, reply),) = answers(bank, prepare(txid(), add("alice", 1)))
    assert isinstance(reply, StorageError)
    assert "another program is writing" in str(reply)
    intruder.execute("ROLLBACK")
    intruder.close()
    assert bank.prepare(txid(), add("alice", 1)) == Vote.yes()


def test_fatal_write_error_requires_reopening(bank: SqliteParticipant, reopen: Reopen, tmp_path: Path) -> None:
    bank._file._db.execute("PRAGMA query_only = ON")
    for _ in range(2):
        with pytest.raises(StorageError, match="start the participant again"):
            bank.run([Abort(txid())])
    with closing(SqliteParticipant(tmp_path / "new.db")) as new:
        new._file._db.execute("PRAGMA query_only = ON")
        with pytest.raises(ParticipantFailed, match="start the participant again"):  # the worker retries a StorageError
            new.join("00000000000000aa")
    assert reopen().balances() == {"alice": 100, "bob": 100}
