"""A node lists the undecided transactions that it runs, and those that have called a participant through it."""

from typing import Any

from raftcoord.limits import NodeBounds
from raftcoord.types import State, TxId, Verdict
from tests.node.world import NO, SILENCE, YES, Bank, Caller, new_txid, serving_one
from tests.support.until import async_until


async def list_ballots(client: Caller, **wanted: Any) -> list[tuple[TxId, dict[str, str]]]:
    rows = await client.ask("txns", {"state": "undecided", **wanted})
    assert all(row["state"] == State.UNDECIDED for row in rows)
    return [(TxId(row["txid"]), row["running"]["ballots"]) for row in rows]


async def call(client: Caller, name: str) -> TxId:
    txid = new_txid()
    await client.ask("call", txid, name, "pay", 90_000, 5_000)
    return txid


async def test_submit_is_listed_until_it_is_decided() -> None:
    async with serving_one() as served:
        client = await Caller.of(served)
        alice = await Bank("alice", prepare=SILENCE, commit=SILENCE).join(served)
        await Bank("bob").join(served)
        txid = new_txid()
        submitted = client.submit(txid, "alice", "bob", wait="completed")
        await async_until(lambda: txid in served.node.transactions.running and alice.silent)
        await client.ask("node")
        assert await list_ballots(client) == [(txid, {"alice": "asked", "bob": "yes"})]
        alice.speak(YES)
        await alice.hears("commit", txid)
        assert await list_ballots(client) == []
        alice.speak(True)
        await submitted


async def test_call_is_listed_while_its_branch_may_be_prepared() -> None:
    async with serving_one() as served:
        client = await Caller.of(served)
        await Bank("alice", prepare=NO).join(served)
        await Bank("bob").join(served)
        await call(client, "alice")
        first = await call(client, "bob")
        second = await call(client, "bob")
        assert await list_ballots(client) == [(second, {"bob": "yes"}), (first, {"bob": "yes"})]
        assert await list_ballots(client, limit=1) == [(second, {"bob": "yes"})]
        assert await list_ballots(client, before=second) == [(first, {"bob": "yes"})]
        await client.decide(first, Verdict.COMMIT, "bob")
        await client.ask("take_back", second, ["bob"], 5_000)
        assert await list_ballots(client) == []


async def test_slow_call_stays_listed_while_many_others_commit() -> None:
    async with serving_one(bounds=NodeBounds(transactions_running_max=4)) as served:
        client = await Caller.of(served)
        await Bank("bob").join(served)
        slow = await call(client, "bob")
        for _ in range(20):
            await client.decide(await call(client, "bob"), Verdict.COMMIT, "bob")
        assert await list_ballots(client) == [(slow, {"bob": "yes"})]


async def test_participant_that_voted_in_a_running_submit_is_not_forgotten() -> None:
    async with serving_one() as served:
        client = await Caller.of(served)
        alice = await Bank("alice", prepare=SILENCE).join(served)
        bob = Bank("bob")
        bob.identity = "1a" * 16
        await bob.join(served)
        txid = new_txid()
        submitted = client.submit(txid, "alice", "bob", timeout_ms=90_000)
        await bob.hears("prepare", txid)
        bob.leave()
        await async_until(lambda: not served.node.sessions.is_connected("bob"))
        assert str(txid) in (await client.refused("forget_participant", "bob", "ann")).message
        alice.speak(NO)
        await submitted
        assert (await client.ask("forget_participant", "bob", "ann"))["before"] == bob.identity
