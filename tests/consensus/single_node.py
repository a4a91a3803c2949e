"""One node without peers, which a test drives step by step."""

import random
from typing import Any

from raftcoord.consensus.engine import StoredLog
from raftcoord.consensus.group import Group
from raftcoord.core.tables.decisions import Decide
from raftcoord.storage.records import Entry
from raftcoord.storage.write import Write
from raftcoord.types import TxId, Verdict
from tests.consensus.world import ANCHOR, ManualClockEngine


def settle(one: Group, now: float) -> list[Write]:
    """Tick, sync, flush and apply until the node is idle at ``now``, and return the writes."""
    stores: list[Write] = []
    while True:
        before = len(stores)
        ready = one.step(now)
        if ready.write is not None:
            stores.append(ready.write)
            one.on_stored(ready.write, now)
        one.apply(now)
        ledger = one.take_ledger_write(now)
        if ledger is not None:
            stores.append(ledger)
            one.on_stored(ledger, now)
        if len(stores) == before and not one.has_work:
            return stores


def make_decide(number: int = 0, reason: str = "") -> Decide:
    return Decide(TxId.new(1_700_000_000_000, number.to_bytes(10, "big")), Verdict.COMMIT, (), reason, "", 0)


def make_follower(*entries: Entry, term: int = 1, peers: int = 2) -> ManualClockEngine:
    """Return a follower with these entries behind the anchor, all on disk; peers 2, 3, ... are connected."""
    raft = ManualClockEngine(StoredLog([ANCHOR, *entries], term, None, 1), random.Random(0), 1 + peers)
    for peer in raft._nodes:
        raft.on_connected(peer)
    return raft


class Node:
    """Node 1 of ``size``, with a log written as terms: ``[1, 1, 2]`` are the entries 2, 3 and 4 of terms 1, 1 and 2."""

    def __init__(self, terms: list[int] | None = None, term: int = 1, vote: int | None = None, size: int = 3) -> None:
        self.now = 100.0
        stored = StoredLog([ANCHOR, *entries(2, *(terms or []))], term, vote, 1)
        self.raft = ManualClockEngine(stored, random.Random(1), size, self.now)
        self.log = self.raft.log
        for peer in range(2, size + 1):
            self.raft.on_connected(peer)

    def hear(self, sender: int, kind: str, **fields: Any) -> list[str]:
        """Deliver a message, tick, and return the messages sent in response."""
        self.raft.now = self.now
        self.raft.receive(sender, {"type": kind, **fields})
        return self.tick()

    def append(self, leader: int, term: int, after: int, after_term: int, *terms: int, commit: int = 1) -> list[str]:
        """Deliver an AppendEntries with entries of these terms, following (``after``, ``after_term``)."""
        return self.hear(
            leader,
            "append_entries",
            term=term,
            prevLogIdx=after,
            prevLogTerm=after_term,
            entries=entries(after + 1, *terms),
            commit_index=commit,
        )

    def asked(self, candidate: int, term: int, last: int = 99, last_term: int = 99) -> list[str]:
        """Deliver a RequestVote."""
        return self.hear(candidate, "request_vote", term=term, last_log_index=last, last_log_term=last_term)

    def acknowledged(self, follower: int, upto: int) -> list[str]:
        """Deliver a follower's acknowledgement up to this index."""
        return self.hear(
            follower, "next_node_idx", term=self.raft.term, next_node_idx=upto + 1, reset=False, success=True
        )

    def tick(self, seconds: float = 0.0) -> list[str]:
        self.now += seconds
        self.raft.now = self.now
        self.raft.tick()
        return [line(peer, message) for peer, message in self.raft.take_messages()]

    def lead(self) -> Node:
        """Win an election unanimously."""
        self.raft._start_election()
        for peer in self.raft._nodes:
            self.raft.receive(peer, {"type": "response_vote", "term": self.raft.term})
        assert self.raft.is_leader
        self.sync()
        self.tick()
        return self

    def sync(self) -> None:
        """Mark all staged changes as synced."""
        self.log.take_changes()
        self.log.mark_synced(self.log.last_index)

    @property
    def terms(self) -> list[int]:
        return [term for _, _, term in self.log[1:]]


def entries(first: int, *terms: int) -> list[Entry]:
    return [Entry(b"\x01%d/%d" % (index, term), index, term) for index, term in enumerate(terms, first)]


def line(peer: int, message: dict[str, Any]) -> str:
    term = message["term"]
    match message["type"]:
        case "append_entries":
            sent = "".join(f" {index}/{of}" for _, index, of in message["entries"])
            return f"to {peer}: append term {term} after {message['prevLogIdx']}/{message['prevLogTerm']}:{sent}"
        case "next_node_idx" if message["success"]:
            return f"to {peer}: have up to {message['next_node_idx'] - 1} in term {term}"
        case "next_node_idx" if message["reset"]:
            return f"to {peer}: do not have that, begin at {message['next_node_idx']} in term {term}"
        case "next_node_idx":
            return f"to {peer}: my term is {term}"
        case "response_vote":
            return f"to {peer}: my vote in term {term}"
        case "pre_vote_reply":
            return f"to {peer}: {'would' if message['granted'] else 'would not'} vote, my term is {term}"
        case kind:
            return f"to {peer}: {kind} for term {term}"
