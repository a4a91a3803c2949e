"""Generated stories of one key. Each continues between the check's reads, and after the check."""

from collections import Counter
from collections.abc import Sequence
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest import mock

from raftcoord.admin.doctor.branch_readers import Unreadable
from raftcoord.admin.keys import evidence
from raftcoord.admin.keys.check import KeyCheck
from raftcoord.admin.keys.evidence import read_attempts
from raftcoord.admin.keys.judgement import KeyEvidence, KeyState, judge_key
from raftcoord.api.key_txids import SubmitKey
from raftcoord.core.participant import TABLE, Ask, BranchState, state_without_record
from raftcoord.errors import AbortCause
from raftcoord.types import Answer, State, TxId

NAMES = ("bank", "stock")


class Story:
    """A model of the ledger, two participants, duplicate callers and an operator."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.key = SubmitKey(f"key {seed}", 1_800_000_000_000)
        self.writers = self.rng.choice([NAMES, NAMES[:1], NAMES[1:]])  # the others vote read-only
        self.decisions: dict[TxId, AbortCause | None] = {}
        self.backup = dict(self.decisions)
        self.rows: dict[str, dict[TxId, BranchState]] = {name: {} for name in NAMES}
        self.pruned = dict.fromkeys(NAMES, b"")
        self.is_closed = False
        self.commits: set[TxId] = set()
        self.unsent: set[TxId] = set()
        self.number = 0
        self.has_locks = self.rng.random() < 0.5

    def advance(self, count: int) -> None:
        events = (self.attempt, self.duplicate, self.deliver, self.save, self.restore, self.expire, self.record)
        for event in self.rng.choices([*events, self.prune], (8, 2, 6, 2, 1, 1, 2, 1), k=count):
            event()

    def state(self, name: str, txid: TxId) -> BranchState:
        return self.rows[name].get(txid) or state_without_record(txid, self.pruned[name], 0, 0)

    def ask(self, names: Sequence[str], txid: TxId, request: Ask) -> None:
        for name in names:
            state = TABLE[self.state(name, txid), request].next
            if state not in (BranchState.UNKNOWN, BranchState.EXPIRED):
                self.rows[name][txid] = state

    def attempt(self) -> None:
        if self.is_closed or self.key.txid(self.number) in self.decisions:
            return
        for _ in range(self.rng.choice([0, 0, 1, 2, 20, 45])):
            self.decisions[self.key.txid(self.number)] = AbortCause.UNAVAILABLE
            if self.has_locks:  # a participant that has voted no is not sent the abort
                self.unsent.add(self.key.txid(self.number))
            else:
                self.ask(NAMES, self.key.txid(self.number), Ask.ABORT)
            self.number += 1
        txid = self.key.txid(self.number)
        self.ask(self.writers[: self.rng.randrange(3)], txid, Ask.PREPARE)  # in order, as in a saga
        if all(self.state(name, txid) is BranchState.PREPARED for name in self.writers):
            self.decisions[txid] = None
            self.commits.add(txid)
        elif self.rng.random() < 0.3:
            self.decisions[txid] = AbortCause.VOTED_NO

    def duplicate(self) -> None:
        self.ask([self.rng.choice(self.writers)], self.key.txid(self.rng.randint(0, self.number)), Ask.PREPARE)

    def deliver(self) -> None:
        name = self.rng.choice(self.writers)
        for txid, cause in self.decisions.items():
            if txid not in self.unsent or txid in self.rows[name]:
                self.ask([name], txid, Ask.ABORT if cause else Ask.COMMIT)

    def save(self) -> None:
        self.backup = dict(self.decisions)

    def restore(self) -> None:
        self.decisions = dict(self.backup)
        self.is_closed = True

    def expire(self) -> None:
        self.is_closed = True
        for txid, cause in tuple(self.decisions.items()):
            if cause or all(self.state(name, txid) is not BranchState.PREPARED for name in NAMES):
                del self.decisions[txid]

    def record(self) -> None:
        if self.is_closed:
            txid = self.key.txid(self.rng.choice([0, self.number]))
            self.decisions.setdefault(txid, None if txid in self.commits else AbortCause.OTHER)

    def prune(self) -> None:
        name = self.rng.choice(NAMES)
        for txid, state in tuple(self.rows[name].items()):
            if state is not BranchState.PREPARED and self.rng.random() < 0.9:
                del self.rows[name][txid]
                self.pruned[name] = max(self.pruned[name], txid)

    def read_ledger(self, txid: TxId) -> Answer:
        self.advance(self.rng.choice([0, 0, 0, 6]))
        if txid not in self.decisions:
            return Answer(txid, State.FORGOTTEN if self.is_closed else State.UNDECIDED, "", 1, 1)
        cause = self.decisions[txid]
        return Answer(txid, State.ABORTED if cause else State.COMMITTED, "", 1, 1, cause=cause)


class StoryParticipant:
    """Reads one participant of a story. The story may continue before each read."""

    def __init__(self, story: Story, name: str) -> None:
        self._story = story
        self._name = name

    def read_states(self, txids: Sequence[TxId]) -> dict[TxId, BranchState]:
        self._story.advance(self._story.rng.choice([0, 0, 6]))
        return {txid: self._story.state(self._name, txid) for txid in txids}

    def _select(self, wanted: BranchState) -> list[TxId]:
        self._story.advance(self._story.rng.choice([0, 0, 6]))
        return sorted((txid for txid, state in self._story.rows[self._name].items() if state is wanted), reverse=True)

    def list_prepared(self) -> list[TxId]:
        return self._select(BranchState.PREPARED)

    def list_committed(self, since: bytes, before: bytes, limit: int) -> list[TxId]:
        return [txid for txid in self._select(BranchState.COMMITTED) if since <= txid < before][:limit]

    def may_have_run_in_other_cluster(self, txids: Sequence[TxId]) -> bool:
        return False

    def close(self) -> None: ...


def check(story: Story) -> KeyState:
    registered = [SimpleNamespace(name=name, identity="ab", before="") for name in NAMES]
    admin = SimpleNamespace(participants=lambda: registered, show=lambda txid: None)
    client: Any = SimpleNamespace(admin=admin, cluster_id=str, status=story.read_ledger)
    with mock.patch.object(evidence, "open_participant", lambda name, *_: StoryParticipant(story, name)):
        reader = evidence.KeyReader(client, dict.fromkeys(NAMES, ""))
    checked = KeyCheck(reader, {story.key: NAMES}, lambda items, label: items)
    checked.run()
    return checked.judgements[story.key].state


def test_key_is_unknown_if_a_listing_fails() -> None:
    story = Story(0)
    story.restore()
    assert check(story) is KeyState.NOT_COMMITTED
    with mock.patch.object(StoryParticipant, "list_committed", side_effect=Unreadable("the connection was lost")):
        assert check(story) is KeyState.UNKNOWN


def test_printed_key_never_commits() -> None:
    counts = Counter[KeyState]()
    for seed in range(2_000):
        story = Story(seed)
        story.advance(seed % 30)
        state = check(story)
        counts[state] += 1
        if state is KeyState.COMMITTED:
            assert story.commits, seed
        elif state is KeyState.NOT_COMMITTED:
            story.advance(30)
            assert not story.commits, seed
    assert all(counts[state] > 100 for state in KeyState), counts


def test_commit_is_found_after_attempts_without_records() -> None:
    story = Story(0)
    story.restore()
    rows = {story.key.txid(15): BranchState.ABORTED, story.key.txid(31): BranchState.COMMITTED}
    attempts = read_attempts(
        story.key, story.read_ledger, lambda txids: {"bank": dict.fromkeys(txids, BranchState.UNKNOWN) | rows}
    )
    assert judge_key(KeyEvidence(["bank"], attempts)).state is KeyState.COMMITTED
