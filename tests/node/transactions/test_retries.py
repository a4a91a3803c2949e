"""A node repeats a prepare instead of aborting, and a client sends its txid to another node."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

import pytest

from raftcoord import AbortCause, Aborted, AsyncClient, TxId, Unavailable, VoteKind, limits
from raftcoord._internal.enclosures import FunctionEnclosure, separately
from raftcoord.api.messages.voters import UNFINISHED_AGE, VOTE_AGES
from raftcoord.node.access.callers import RepeatWait
from raftcoord.node.participants.failover import STEP_TRIES_MAX, UNKNOWN_VOTES_MAX
from raftcoord.node.participants.waits import ABANDONED_S
from raftcoord.node.rpc.caller import RpcCaller
from raftcoord.rpc.codes import RpcError
from raftcoord.rpc.connection import Connection
from raftcoord.types import Verdict
from tests.node.local_consensus import Log
from tests.node.world import NO, SILENCE, YES, Bank, Caller, Clock, Served, serving
from tests.support.until import async_until

VIRTUAL_TIMEOUT_S = 120

FAILED = RpcError("internal", "KeyError")
BUSY = [int(VoteKind.NO), "too many requests", "unavailable", None]
CONFLICT = [int(VoteKind.NO), "a conflict", "serialization", None]

both_methods = pytest.mark.parametrize("method", ["submit", "saga"])


class Shop(NamedTuple):
    """Two nodes, two participants, and a client that uses the first node."""

    log: Log
    first: Served
    second: Served
    orders: Bank
    payment: Bank
    client: AsyncClient

    def order(self, method: str, **options: Any) -> asyncio.Task[Any]:
        return asyncio.create_task(getattr(self.client, method)({"orders": 1, "payment": 2}, **options))

    def list_keys(self) -> list[TxId]:
        """Return the txid of each call of the payment."""
        return [txid for method, txid in self.payment.heard if method == "prepare"]

    async def kill_first(self) -> None:
        self.log.lead(self.second.consensus)
        await self.first.node._close()

    def isolate_first(self) -> None:
        first = self.first.consensus
        first.is_isolated = first.held = first.behind = True
        self.log.lead(self.second.consensus)

    async def add_payment_instance(self, other: Bank) -> Bank:
        other.identity = self.payment.identity
        return await other.join(self.first, self.second)

    async def restart_payment(self, after_s: float) -> None:
        self.payment.leave()
        self.payment.silent.clear()
        await asyncio.sleep(after_s)
        self.payment.instance = f"{len(self.payment.heard):016x}"
        await self.payment.join(self.first, self.second)


@asynccontextmanager
async def open_shop(**script: Any) -> AsyncIterator[Shop]:
    """``script`` is that of the payment."""
    clock = Clock()
    clock.ms = TxId.new().ms + 20_000
    async with serving(log := Log("n1", "n2"), clock=clock) as nodes:
        addresses = [f"127.0.0.1:{each.node.client_port}" for each in nodes]
        payment = Bank("payment", **script)
        payment.identity = "ab" * 16
        payment.instance = "cd" * 8
        async with AsyncClient.from_addresses(addresses, prefer="any") as client:
            await client.status(TxId.new())
            client._requests.nodes.in_use = client._requests.nodes.links[0]
            yield Shop(log, *nodes, await Bank("orders").join(*nodes), await payment.join(*nodes), client)


def in_turn(*answers: Any) -> Callable[[TxId], Any]:
    """Return a script that gives these answers, and then repeats the last."""
    left = list(answers)
    return lambda txid: left.pop(0) if len(left) > 1 else left[0]


def now() -> float:
    return asyncio.get_running_loop().time()


# -- a step that fails --------------------------------------------------------------------------------------------


async def test_step_is_tried_again_under_its_txid_and_why_shows_each_try() -> None:
    async with open_shop(prepare=in_turn(FAILED, BUSY, CONFLICT, FAILED, YES)) as shop:
        outcome = await shop.order("saga", key="order 1")
        assert outcome.committed
        assert shop.list_keys() == [outcome.txid] * STEP_TRIES_MAX
        why = await shop.client.admin.why(outcome.txid)
        assert [each.text for each in why.timeline if each.branch == "payment" and each.kind == "voted"] == [
            "payment gives no vote: KeyError; it was asked again (try 2)",
            "payment votes no: too many requests; it was asked again (try 3)",
            "payment votes no: a conflict; it was asked again (try 4)",
            "payment gives no vote: KeyError; it was asked again (try 5)",
            "payment votes yes",
        ]


@pytest.mark.parametrize(("attempts", "keys"), [(None, 1), (2, 2)])
async def test_saga_with_failing_step_makes_one_attempt_by_default(attempts: int | None, keys: int) -> None:
    async with open_shop(prepare=FAILED) as shop:
        for calls in (1, 2):
            with pytest.raises(Unavailable, match="limit of attempts"):
                await shop.order("saga", key="order 1", attempts=attempts)
            assert len(set(shop.list_keys())) == calls * keys
            assert len(shop.list_keys()) == calls * keys * STEP_TRIES_MAX


@pytest.mark.parametrize(("method", "vote"), [("submit", FAILED), ("submit", BUSY), ("saga", NO)])
async def test_refusal_and_failure_of_submit_abort_at_once(method: str, vote: Any) -> None:
    async with open_shop(prepare=vote) as shop:
        began = now()
        assert not await shop.order(method)
        assert len(shop.list_keys()) == 1
        assert now() - began < 0.1


async def test_tries_of_step_span_the_restart_of_its_store() -> None:
    async with open_shop(prepare=BUSY) as shop:
        await shop.payment.ask("report", "payment", 2 * shop.payment.instance, "the store is down")
        running = shop.order("saga")
        await asyncio.sleep(8)
        shop.payment.script["prepare"] = YES
        assert await running


@pytest.mark.parametrize("in_batch", [False, True])
async def test_saga_has_twenty_seconds_and_is_not_begun_again(in_batch: bool) -> None:
    async with open_shop(prepare=SILENCE) as shop:
        began = now()
        if in_batch:
            items = [[{"orders": 1}, {"payment": 2}]] * 2
            outcomes = [each async for each in shop.client.submit_many(items)]
        else:
            outcomes = [await shop.order("saga") for _ in range(2)]
        assert shop.list_keys() == [each.txid for each in outcomes]
        assert 2 * 19 <= now() - began <= 2 * 20


@pytest.mark.parametrize(("is_remote", "attempts", "keys"), [(True, None, 1), (True, 3, 3), (False, None, 5)])
async def test_submit_gives_remote_step_one_txid_by_default(is_remote: bool, attempts: int | None, keys: int) -> None:
    async with open_shop(prepare=FAILED) as shop:
        if is_remote:
            shop.first.node.sessions.remote_steps.add("payment")
        for calls in (1, 2):
            with pytest.raises(Unavailable, match="Repeat the call"):
                await shop.order("submit", key="order 1", attempts=attempts)
            assert len(set(shop.list_keys())) == calls * keys


@pytest.mark.parametrize(("vote", "options", "keys"), [(FAILED, {}, 1), (FAILED, {"attempts": 3}, 3), (BUSY, {}, 5)])
async def test_run_calls_service_in_one_attempt_by_default(vote: Any, options: dict[str, int], keys: int) -> None:
    async with open_shop(prepare=vote) as shop:
        shop.first.node.sessions.remote_steps.add("payment")

        async def pay(tx: Any) -> None:
            await tx.call("payment", 950)

        with pytest.raises((Aborted, Unavailable)):
            await shop.client.run(pay, **options)
        assert len(set(shop.list_keys())) == keys


async def test_broken_lock_gives_remote_step_no_second_txid() -> None:
    async with open_shop(prepare=in_turn(SILENCE, YES)) as shop:
        shop.first.node.sessions.remote_steps.add("payment")
        running = shop.order("submit", key="order 1", locks=["job"])
        await async_until(lambda: shop.payment.silent)
        await shop.client.admin.break_lock("job", "ann", "stuck")
        with pytest.raises(Unavailable, match=r"gives a RemoteStep only one attempt.* calls each service again"):
            await running
        assert len(shop.list_keys()) == 1


async def test_repeat_at_lagging_node_makes_an_attempt() -> None:
    async with open_shop(prepare=FAILED) as shop:
        shop.second.consensus.behind = True
        with pytest.raises(Unavailable):
            await shop.order("saga", key="order 1")
        shop.payment.script["prepare"] = YES
        shop.client._requests.nodes.in_use = shop.client._requests.nodes.links[1]
        running = shop.order("saga", key="order 1")
        await asyncio.sleep(0.3)
        shop.second.consensus.behind = False
        shop.second.consensus.catch_up()
        assert await running


# -- a participant that restarts ----------------------------------------------------------------------------------


@both_methods
async def test_prepare_waits_for_participant_that_restarts(method: str) -> None:
    async with open_shop(prepare=in_turn(SILENCE, YES)) as shop:
        running = shop.order(method)
        await async_until(lambda: shop.payment.silent)
        await shop.restart_payment(3)
        outcome = await running
        assert outcome.committed
        assert shop.list_keys() == [outcome.txid] * 2


async def test_tries_outlast_the_call_of_a_lost_instance() -> None:
    """The provider refuses the key while its first call runs."""
    async with open_shop(prepare=in_turn(SILENCE, FAILED)) as shop:
        running = shop.order("saga")
        await async_until(lambda: shop.payment.silent)
        await shop.restart_payment(0.1)
        await asyncio.sleep(6)
        shop.payment.script["prepare"] = YES
        assert await running


@both_methods
async def test_nothing_is_reserved_before_all_participants_are_connected(method: str) -> None:
    async with open_shop() as shop:
        restart = asyncio.create_task(shop.restart_payment(3))
        await asyncio.sleep(0.1)
        running = shop.order(method)
        await asyncio.sleep(2.5)
        assert not shop.orders.heard
        await restart
        assert await running


async def test_later_step_waits_for_its_participant() -> None:
    async with open_shop() as shop:
        shop.orders.script["prepare"] = SILENCE
        running = shop.order("saga")
        await async_until(lambda: shop.orders.silent)
        asyncio.get_running_loop().call_later(0.1, shop.orders.speak, YES)
        await shop.restart_payment(15)
        assert await running


async def test_new_transactions_fail_fast_in_long_outage() -> None:
    async with open_shop() as shop:
        shop.payment.leave()
        await asyncio.sleep(limits.RESTART_WAIT_MS / 1000)
        began = now()
        assert (await shop.order("saga")).cause is AbortCause.NOT_CONNECTED
        assert now() - began < 1.5


async def test_waits_for_restart_take_a_quarter_of_the_http_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RpcCaller, "repeat_wait", RepeatWait.IN_NODE)  # as for a caller of the HTTP port
    async with open_shop() as shop:
        restart = asyncio.create_task(shop.restart_payment(3))
        await asyncio.sleep(0.1)
        outcomes = await asyncio.gather(*(shop.order("saga") for _ in range(limits.HTTP_OPERATIONS_MAX)))
        await restart
        assert sum(map(bool, outcomes)) == limits.HTTP_OPERATIONS_MAX // 4


async def test_payload_that_keeps_crashing_its_participant_is_given_up() -> None:
    async with open_shop(prepare=SILENCE) as shop:
        running = shop.order("saga")
        for _ in range(UNKNOWN_VOTES_MAX):
            await async_until(lambda: shop.payment.silent)
            await shop.restart_payment(1)
        assert (await running).cause is AbortCause.CONNECTION_LOST
        assert len(shop.list_keys()) == UNKNOWN_VOTES_MAX


@pytest.mark.parametrize("keeps_it", ["nothing", "duplicate", "isolation"])
async def test_wait_ends_soon_after_caller_disconnects(keeps_it: str) -> None:
    """An isolated node loses its caller and its participants, while another node may continue the saga."""
    async with open_shop(prepare=SILENCE) as shop:
        caller = await Caller.of(shop.first)
        request = (txid := TxId.new(), {"orders": 1, "payment": 2}, 90_000, "decided")
        caller.begin("saga", *request).cancel()
        await async_until(lambda: shop.payment.silent)
        caller.conn.close("the caller has died")
        shop.payment.leave()
        if keeps_it == "isolation":
            shop.log.lead(None)
        duplicate = await Caller.of(shop.first)
        for _ in range(0 if keeps_it == "nothing" else 10):
            await asyncio.sleep(1)
            if keeps_it == "duplicate":
                await duplicate.refused("saga", *request)
        shop.log.lead(shop.first.consensus)
        await asyncio.sleep(ABANDONED_S - 0.5)
        assert shop.first.decision(txid) is None
        await asyncio.sleep(1.5)
        assert shop.orders.told(txid) == []  # it waits for the undo of the payment
        decision = shop.first.decision(txid)
        assert decision is not None
        assert decision.verdict is Verdict.ABORT


async def test_abandoned_request_that_has_not_begun_aborts_nothing() -> None:
    """Its caller may have moved to another node."""
    async with open_shop() as shop:
        shop.payment.conns[0].close("the network has failed")
        caller = await Caller.of(shop.first)
        caller.begin("saga", txid := TxId.new(), {"orders": 1, "payment": 2}, 20_000, "decided").cancel()
        await asyncio.sleep(0.1)
        caller.conn.close("the network has failed")
        await asyncio.sleep(ABANDONED_S + 1)
        assert not shop.first.node.transactions.running
        assert shop.first.decision(txid) is None


async def test_tries_during_outage_end_after_caller_disconnects() -> None:
    async with open_shop(prepare=BUSY) as shop:
        await shop.payment.ask("report", "payment", 2 * shop.payment.instance, "the store is down")
        caller = await Caller.of(shop.first)
        caller.begin("saga", txid := TxId.new(), {"orders": 1, "payment": 2}, 20_000, "decided").cancel()
        await async_until(shop.list_keys)
        caller.conn.close("the caller has died")
        await asyncio.sleep(5.5)
        assert shop.first.decision(txid) is not None


# -- a node that dies ---------------------------------------------------------------------------------------------


@both_methods
@pytest.mark.parametrize("key", [None, "order 1"])
async def test_death_of_node_aborts_nothing(method: str, key: str | None) -> None:
    async with open_shop(prepare=in_turn(SILENCE, YES)) as shop:
        running = shop.order(method, key=key)
        await async_until(lambda: shop.payment.silent)
        await shop.kill_first()
        outcome = await running
        assert (outcome.committed, outcome.outstanding) == (True, ())
        assert shop.list_keys() == [outcome.txid] * 2


async def test_resent_request_has_the_first_payloads() -> None:
    async with open_shop(prepare=SILENCE) as shop:
        payload = {"cents": 950}
        running = asyncio.create_task(shop.client.submit({"payment": payload}))
        await async_until(lambda: shop.payment.silent)
        payload["cents"] = 1
        await shop.kill_first()
        await async_until(lambda: shop.second.node.transactions.running)
        (resent,) = shop.second.node.transactions.running.values()
        assert resent._request.payloads == {"payment": {"cents": 950}}
        running.cancel()


@both_methods
async def test_second_node_sends_step_to_the_instance_that_runs_it(method: str) -> None:
    class Running(Bank):
        def _find_age_ms(self, txid: TxId) -> int:
            return UNFINISHED_AGE

    async with open_shop() as shop:
        shop.payment.conns[0].close("the first node must choose the other instance")
        busy = await shop.add_payment_instance(Running("payment", prepare=in_turn(SILENCE, YES)))
        shop.second.node.sessions.remote_steps.add("payment")
        running = shop.order(method)
        await async_until(lambda: busy.silent)
        await shop.kill_first()
        assert await running
        assert shop.list_keys() == []


async def test_frozen_instance_does_not_abort_submit_to_remote_step() -> None:
    class Frozen(Bank):
        def on_request(self, conn: Connection, request_id: int, method: str, params: list[Any]) -> None:
            assert method == VOTE_AGES

    async with open_shop() as shop:
        await shop.add_payment_instance(Frozen("payment"))
        shop.first.node.sessions.remote_steps.add("payment")
        assert await shop.order("submit", timeout=1, wait="decided")


async def test_call_does_not_return_to_isolated_node() -> None:
    async with open_shop(prepare=in_turn(SILENCE, YES)) as shop:
        running = shop.order("saga")
        await async_until(lambda: shop.payment.silent)
        shop.second.node.transactions._running_max = 0
        shop.isolate_first()
        await asyncio.sleep(1.5)
        shop.second.node.transactions._running_max = 100
        assert await running


async def test_submit_outlasts_the_death_of_several_nodes() -> None:
    clock = Clock()
    clock.ms = TxId.new().ms + 20_000
    async with serving(log := Log("n1", "n2", "n3", "n4", "n5"), clock=clock) as nodes:
        alive = list(nodes)
        kills = []

        def kill(txid: TxId) -> Any:
            if len(alive) == 1:
                return YES
            node = next(each for each in alive if txid in each.node.transactions.running)
            alive.remove(node)
            log.lead(alive[0].consensus)
            kills.append(asyncio.create_task(node.node._close()))
            return SILENCE

        await Bank("payment", prepare=kill).join(*nodes)
        addresses = [f"127.0.0.1:{each.node.client_port}" for each in nodes]
        async with AsyncClient.from_addresses(addresses, prefer="any") as client:
            assert await client.submit({"payment": 1})
        assert len(kills) == 4


@pytest.mark.parametrize("fault", ["death", "isolation"])
async def test_duplicate_continues_saga_whose_caller_and_node_are_lost(fault: str) -> None:
    async with open_shop(prepare=in_turn(SILENCE, YES)) as shop:
        first = shop.order("saga", key="order 1")
        await async_until(lambda: shop.payment.silent)
        first.cancel()
        duplicate = shop.order("saga", key="order 1")
        await asyncio.sleep(5)
        assert len(shop.list_keys()) == 1
        if fault == "death":
            await shop.kill_first()
        else:
            shop.isolate_first()
        outcome = await duplicate
        assert shop.list_keys() == [outcome.txid] * 2


async def test_submit_with_locks_is_not_sent_again() -> None:
    async with open_shop(prepare=in_turn(SILENCE, YES)) as shop:
        running = shop.order("submit", locks=["job"])
        await async_until(lambda: shop.payment.silent)
        await shop.kill_first()
        assert not await running
        assert len(shop.list_keys()) == 1


async def test_one_node_delivers_the_abort_that_a_repeat_waits_for() -> None:
    async with open_shop(prepare=FAILED, abort=SILENCE) as shop:
        with pytest.raises(Unavailable, match="has not confirmed an abort"):
            await shop.order("submit", key="order 1")
        assert shop.payment.told(shop.list_keys()[0]) == ["abort"]


# -- the default wait ---------------------------------------------------------------------------------------------


@both_methods
async def test_commit_is_returned_when_it_is_applied(method: str) -> None:
    async with open_shop(commit=SILENCE) as shop:
        running = shop.order(method)
        assert not (await asyncio.wait([running], timeout=0.5))[0]
        shop.payment.speak(True)
        assert (await running).outstanding == ()


@both_methods
async def test_commit_is_returned_a_second_after_the_decision(method: str) -> None:
    async with open_shop(commit=SILENCE) as shop:
        for _ in ("first call", "repeat"):
            began = now()
            outcome = await shop.order(method, key="order 1")
            assert (outcome.committed, outcome.outstanding) == (True, ("payment",))
            assert 1 <= now() - began < 1.2


@pytest.mark.parametrize("where", ["decided", "batch", "participant", "previous release"])
async def test_commit_is_returned_at_the_decision(where: str) -> None:
    async with open_shop(commit=SILENCE) as shop:
        await shop.client.status(TxId.new())
        began = now()
        if where == "batch":
            (outcome,) = [each async for each in shop.client.submit_many([{"orders": 1, "payment": 2}])]
        elif where == "participant":
            with FunctionEnclosure(), separately():
                outcome = await shop.order("submit")
        else:
            shop.client._requests.nodes.in_use.knows_applied = where == "decided"
            outcome = await shop.order("submit", wait="decided" if where == "decided" else None)
        assert (outcome.committed, outcome.outstanding) == (True, ("orders", "payment"))
        assert now() - began < 0.1
