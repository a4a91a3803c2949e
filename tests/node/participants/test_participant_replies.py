"""Correct but unreliable participants: arbitrary replies, delays and disconnects.

The simulator uses raftcoord's own well-behaved participants. These ones fail after preparing, stay silent or prepare
late, and several programs reuse one txid. Every transaction must still have one outcome, and every lock one holder.
"""

import asyncio
import random
from collections import defaultdict
from typing import Any

import pytest

from raftcoord.core.tables.locks import LockTable
from raftcoord.limits import NodeBounds
from raftcoord.rpc.codes import RpcError
from raftcoord.rpc.connection import Connection
from raftcoord.types import State, TxId
from tests.node.local_consensus import Log
from tests.node.world import NO, READ_ONLY, SILENCE, YES, Bank, Caller, Served, new_txid, serving
from tests.support.until import async_until

_HASTE = NodeBounds(
    delivery_retry_ms_min=5, delivery_retry_ms_max=20, delivery_answer_ms=60, redrive_every_ms=30, acks_gather_ms=5
)
_YES = [1, "", {"number": 1}]
_FAILED = RpcError("internal", "it failed")
_OVERLOADED = RpcError("overloaded", "try later")
_HANG_UP, _SILENT = object(), object()

_BEFORE = [NO, READ_ONLY, _FAILED, _OVERLOADED, ["nonsense"], _HANG_UP]
_AFTER = [_FAILED, _HANG_UP, _SILENT, ["nonsense"]]


class ParticipantHistory:
    """Records the participants' actions. ``locks`` has the lock of each transaction that was submitted once."""

    def __init__(self) -> None:
        self.branches: dict[tuple[str, TxId], str] = {}
        self.locks: dict[TxId, str] = {}

    def prepare(self, name: str, txid: TxId) -> None:
        lock = self.locks.get(txid)
        for (_, other), state in self.branches.items():
            assert state != "prepared" or other == txid or lock is None or self.locks.get(other) != lock
        self.branches[name, txid] = "prepared"


class ErraticParticipant(Bank):
    """One instance of a participant."""

    def __init__(self, name: str, number: int, books: ParticipantHistory, rng: random.Random) -> None:
        super().__init__(name)
        self.instance = f"{name}-{number}"
        self._books = books
        self._rng = rng

    def serve(self, conn: Connection, request_id: int, method: str, txid: TxId) -> None:
        def respond() -> None:
            answer = self._answer(method, txid)
            if answer is _HANG_UP:
                conn.close("it is in a mood")
            elif answer is not _SILENT:
                self.reply(conn, request_id, method, txid, answer)

        asyncio.get_running_loop().call_later(self._rng.choice([0, 0, 0.02, 0.05]), respond)

    def _answer(self, method: str, txid: TxId) -> Any:
        state, is_moody = self._books.branches.get((self.name, txid), ""), self._rng.random() < 0.15
        if method == "prepare":
            if state in ("committed", "aborted"):
                return NO
            if not state and is_moody:
                return self._rng.choice(_BEFORE)
            self._books.prepare(self.name, txid)
            return self._rng.choice(_AFTER) if self._rng.random() < 0.1 else _YES
        if is_moody:
            return self._rng.choice([_FAILED, _HANG_UP])
        done = "committed" if method == "commit" else "aborted"
        assert state in ("prepared", done) or (done == "aborted" and not state), f"{state} and then {method}"
        self._books.branches[self.name, txid] = done
        return True


async def _keep_connected(bank: Bank, served: list[Served]) -> None:
    """Dial again whenever a connection has ended."""
    while True:
        await asyncio.sleep(0.01)
        if any(conn.closed for conn in bank.conns):
            bank.leave()
            await bank.join(*served)


class Programs:
    """The clients' requests and the responses that they received."""

    def __init__(self, books: ParticipantHistory, clients: list[Caller], rng: random.Random) -> None:
        self.told: dict[TxId, set[int]] = defaultdict(set)
        self._books = books
        self._clients = clients
        self._rng = rng

    async def ask(self) -> None:
        rng, books = self._rng, self._books
        is_again = bool(self.told) and rng.random() < 0.25
        txid = rng.choice(list(self.told)[-5:]) if is_again else new_txid()
        banks, timeout_ms = rng.sample("abcd", rng.randint(1, 3)), rng.choice([150, 500, 1500])
        lock, kind = rng.choice(["x", "y"]), rng.choice(["submit", "locking", "locking", "saga", "resolve"])
        self.told[txid]
        if kind == "locking" and not is_again:
            books.locks[txid] = lock
        else:
            books.locks.pop(txid, None)
        given: list[Any] = [txid, dict.fromkeys(banks, "pay"), timeout_ms, "decided"]
        asked = {"submit": given, "locking": [*given, "", [lock]], "saga": given, "resolve": [txid, timeout_ms]}[kind]
        try:
            answer = await rng.choice(self._clients).ask("submit" if kind == "locking" else kind, *asked)
        except RpcError:
            return
        self.told[txid].add(answer[0])


async def _inject_faults(log: Log, rng: random.Random) -> None:
    """Change leaders and briefly stall nodes."""
    for _ in range(6):
        await asyncio.sleep(rng.random() / 10)
        node = rng.choice(log.nodes)
        if rng.random() < 0.5:
            log.lead(node)
            continue
        node.held = True
        await asyncio.sleep(0.05)
        if rng.random() < 0.3:
            node.lose()
        node.held = False
        node.release()


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=() if seed in (0, 1, 2, 21) else pytest.mark.nightly) for seed in range(100)]
)
async def test_outcomes_and_locks_survive_erratic_participants(seed: int) -> None:
    rng, log, books = random.Random(seed), Log("n1", "n2"), ParticipantHistory()
    async with serving(log, bounds=_HASTE) as served:
        banks = [
            ErraticParticipant(name, number, books, rng) for name in "abcd" for number in range(rng.choice([1, 2]))
        ]
        for bank in banks:
            await bank.join(*served)
        staying = [asyncio.create_task(_keep_connected(bank, served)) for bank in banks]
        programs = Programs(books, [await Caller.of(one) for one in served], rng)
        await asyncio.gather(_inject_faults(log, rng), *(programs.ask() for _ in range(50)))

        client, ledger = await Caller.of(served[0]), served[0].consensus.ledger
        for txid, told in programs.told.items():
            outcome = (await client.ask("resolve", txid, 5000))[0]
            assert told <= {outcome}
        await async_until(lambda: not (ledger[LockTable].transactions or ledger.open_count))
        # A saga may learn at its timeout alone that another node has had its steps undone.
        await async_until(lambda: not any(one.node.transactions.running for one in served))
        for (name, txid), state in books.branches.items():
            due = State((await client.ask("resolve_branch", txid, name, 5000))[0])
            assert state in ("prepared" if due is State.ABORTED else "", due.name.lower())
        for each in staying:
            each.cancel()
        await asyncio.gather(*staying, return_exceptions=True)


async def test_read_only_vote_does_not_acknowledge_the_commit_of_a_duplicate() -> None:
    async with serving(Log("n1", "n2"), bounds=_HASTE) as (n1, n2):
        await Bank("a").join(n1, n2)
        bank = await Bank("b", prepare=SILENCE, commit=RpcError("internal", "the store is down")).join(n1, n2)
        txid = new_txid()
        submit = ("submit", txid, {"a": "pay", "b": "pay"}, 5000, "decided", "0" * 16)
        caller = await Caller.of(n1)
        with_locks = caller.begin(*submit, ["x"])
        await bank.hears("prepare", txid)
        n1.consensus.held = True
        bank.speak(READ_ONLY)
        await async_until(lambda: n1.consensus.waiting)

        bank.script["prepare"] = YES
        await (await Caller.of(n2)).ask(*submit)
        n1.consensus.held = False
        n1.consensus.release()
        await with_locks
        await async_until(lambda: not n1.node.transactions.delivery.completion.pending_count)
        assert "b" in n1.decision(txid).outstanding
