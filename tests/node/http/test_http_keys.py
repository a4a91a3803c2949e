"""Submits with a key over HTTP: 200 is final, a resend can cure a 5xx, and it cannot cure a 4xx.

Most tests call the port's application without a socket, so that the clock is virtual.
"""

import asyncio
import json
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

import httpx
import pytest
from starlette.types import ASGIApp

from raftcoord import AsyncClient, TxId, Verdict, limits, result, txid_for
from raftcoord._internal.env import Env
from raftcoord.api.messages.roster import NodeAddress
from raftcoord.api.payloads import compute_digest
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.decisions import Decide
from raftcoord.core.tables.horizon import AdvanceHorizon
from raftcoord.core.tables.key_times import KeyGap
from raftcoord.core.tables.lost_range import LostRange, RecordLostOutcome
from raftcoord.core.tables.results import Results
from raftcoord.core.tables.version import DIGESTS_VERSION, NEWEST
from raftcoord.errors import Overloaded
from raftcoord.node.http.app import NodeLoopBridge, create_app
from raftcoord.node.http.metrics import Metrics
from raftcoord.rpc.codes import OVERLOADED, RpcError
from raftcoord.types import NodeName
from tests.node.http.http_port import served_over_http
from tests.node.local_consensus import CLUSTER, Log
from tests.node.world import NO, NOW_MS, SILENCE, YES, Bank, Caller, Clock, Served, new_txid, serving
from tests.support.memory_store import fields
from tests.support.until import async_until

VIRTUAL_TIMEOUT_S = 300
KEY: dict[str, Any] = {"key": "pay Zoë", "created_ms": NOW_MS}
BOOKING = {"seats": "A1", "bank": 60}
BUSY = RpcError(OVERLOADED, "too many requests")
HOUR_MS = 3_600_000


class Shop(NamedTuple):
    app: ASGIApp
    http: httpx.AsyncClient
    served: Served
    seats: Bank
    bank: Bank

    async def post(self, operation: str = "submit", **changes: Any) -> httpx.Response:
        work = {"payloads": BOOKING} if operation == "submit" else {"steps": [{"seats": "A1"}, {"bank": 60}]}
        return await self.http.post(f"/v1/{operation}", json={**KEY, **work, **changes})

    async def book(self, **changes: Any) -> tuple[int, str]:
        return summarize(await self.post(**changes))

    def set_ledger(self, version: int = NEWEST, **others: Any) -> None:
        self.served.consensus.ledger = Ledger(fields(cluster=CLUSTER, version=version, **others))


@asynccontextmanager
async def open_shop() -> AsyncIterator[Shop]:
    log = Log("n1", "n2")
    async with serving(log, resources=("orders",)) as (_, follower):
        node = follower.node
        metrics = Metrics(node.consensus, node.queue_usage, asyncio.get_running_loop().time, node.config.data_dir)
        app = create_app(node.handlers, NodeLoopBridge(), metrics, pytest.fail)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as http:
            yield Shop(app, http, follower, await Bank("seats").join(follower), await Bank("bank").join(follower))


def summarize(response: httpx.Response) -> tuple[int, str]:
    return response.status_code, response.json()["state" if response.status_code == 200 else "error"]


def list_prepares(participant: Bank) -> list[TxId]:
    return [txid for method, txid in participant.heard if method == "prepare"]


async def is_still_waiting(call: asyncio.Future[Any]) -> bool:
    await asyncio.wait([call], timeout=2)
    return not call.done()


@pytest.mark.parametrize("operation", ["submit", "saga"])
async def test_duplicates_and_python_share_a_retry_that_follows_the_release(operation: str) -> None:
    async with open_shop() as shop:
        shop.seats.script["abort"] = SILENCE
        shop.bank.script["prepare"] = BUSY
        calls = asyncio.gather(*(shop.post(operation, attempts=2) for _ in range(3)))
        await async_until(lambda: shop.seats.silent)
        assert await is_still_waiting(calls)
        assert len(list_prepares(shop.seats)) == 1
        shop.bank.script["prepare"] = YES
        shop.seats.script["abort"] = True
        shop.seats.speak(True)
        txid = txid_for(**KEY, attempt=1)
        assert {(each.json()["state"], each.json()["txid"]) for each in await calls} == {("COMMITTED", str(txid))}
        address = NodeAddress("127.0.0.1", shop.served.node.client_port)
        async with AsyncClient([address], env=Env(Clock(), random.Random(1)), learn_members=False) as client:
            assert (await getattr(client, operation)(BOOKING, **KEY)).txid == txid
        assert len(list_prepares(shop.seats)) == 2


@pytest.mark.parametrize("operation", ["submit", "saga"])
@pytest.mark.parametrize("has_key", [True, False])
async def test_commit_gives_200_when_it_is_applied_or_after_a_second(operation: str, has_key: bool) -> None:
    def post(key: str) -> asyncio.Future[httpx.Response]:
        name = {"key": key} if has_key else {"key": None, "created_ms": None, "txid": str(new_txid())}
        return asyncio.ensure_future(shop.post(operation, **name))

    async with open_shop() as shop:
        shop.bank.script["commit"] = SILENCE
        call = post("applied")
        assert not (await asyncio.wait([call], timeout=0.9))[0]
        shop.bank.speak(True)
        assert (summarize(await call), (await call).json()["outstanding"]) == ((200, "COMMITTED"), [])
        async with asyncio.timeout(1.1):
            late = await post("late")
        assert (summarize(late), late.json()["outstanding"]) == ((200, "COMMITTED"), ["bank"])


@pytest.mark.parametrize(("step_s", "result"), [(18.5, (200, "COMMITTED")), (19.5, (503, "unavailable"))])
async def test_saga_has_twenty_seconds_and_one_attempt(step_s: float, result: tuple[int, str]) -> None:
    """The last second is reserved for the decision."""
    async with open_shop() as shop:
        shop.bank.script["prepare"] = SILENCE
        asyncio.get_running_loop().call_later(step_s, shop.bank.speak, YES)
        assert summarize(await shop.post("saga")) == result
        assert list_prepares(shop.bank) == [txid_for(**KEY)]


@pytest.mark.parametrize(
    ("operation", "is_remote", "attempts", "txids"),
    [("saga", False, None, 1), ("submit", True, None, 1), ("submit", True, 3, 3), ("submit", False, None, 5)],
)
async def test_saga_and_remote_step_get_one_txid_in_a_call_by_default(
    operation: str, is_remote: bool, attempts: int | None, txids: int
) -> None:
    async with open_shop() as shop:
        shop.bank.script["prepare"] = BUSY
        if is_remote:
            shop.served.node.sessions.remote_steps.add("bank")
        for calls in (1, 2):
            assert summarize(await shop.post(operation, attempts=attempts)) == (503, "unavailable")
            assert len(set(list_prepares(shop.bank))) == calls * txids


@pytest.mark.parametrize("operation", ["submit", "saga"])
async def test_503_has_an_outcome_only_after_a_temporary_abort(operation: str) -> None:
    async with open_shop() as shop:
        shop.bank.script["prepare"] = BUSY
        for attempt in (0, 1):
            aborted = await shop.post(operation, attempts=1, results=True)
            assert summarize(aborted) == (503, "unavailable")
            outcome = aborted.json()["outcome"]
            assert (outcome["state"], outcome["txid"]) == ("ABORTED", str(txid_for(**KEY, attempt=attempt)))
        shop.served.consensus.is_isolated = True
        isolated = await shop.post(operation)
        assert (summarize(isolated), "outcome" in isolated.json()) == ((503, "unavailable"), False)


async def test_503_has_the_outcome_if_the_node_is_isolated_after_the_abort() -> None:
    async with open_shop() as shop:
        shop.seats.script["abort"] = SILENCE
        shop.bank.script["prepare"] = BUSY
        call = asyncio.ensure_future(shop.post("saga", wait="completed"))
        await async_until(lambda: shop.seats.silent)
        shop.served.consensus.is_isolated = True
        shop.seats.speak(True)
        assert (summarize(await call), (await call).json()["outcome"]["state"]) == ((503, "unavailable"), "ABORTED")


async def test_key_that_a_client_sent_with_the_wire_form_is_the_same_request_with_references() -> None:
    async with open_shop() as shop:
        shop.seats.script["prepare"] = [*YES, {"price": 60}]
        on_wire = {"seats": "A1", "bank": {"cents": {"$result": "seats.price"}, "who": "Zoë"}}
        refused = await shop.post("saga", steps=[{name: payload} for name, payload in on_wire.items()])
        assert summarize(refused) == (400, "bad_request")
        assert '"references": {"/bank/FIELD"' in refused.json()["message"]
        assert shop.seats.heard == []

        txid = txid_for(**KEY)
        caller = await Caller.of(shop.served)
        await caller.begin("saga", txid, on_wire, 5000, "decided", compute_digest(list(on_wire.items())))
        steps = [{"seats": "A1"}, {"bank": {"who": "Zoë"}}]
        repeat = await shop.post("saga", steps=steps, references={"/bank/cents": "seats.price"})
        assert summarize(repeat) == (200, "COMMITTED")
        assert summarize(await shop.post("saga", steps=steps, references={"/bank/cents": "seats"}))[1] == "key_reused"
        address = NodeAddress("127.0.0.1", shop.served.node.client_port)
        async with AsyncClient([address], env=Env(Clock(), random.Random(1)), learn_members=False) as client:
            assert await client.saga({"seats": "A1", "bank": {"who": "Zoë", "cents": result("seats.price")}}, **KEY)
        assert list_prepares(shop.bank) == [txid]


async def test_result_that_json_lacks_is_sent_as_text() -> None:
    async with open_shop() as shop:
        shop.seats.script["prepare"] = [*YES, [float("nan"), float("inf"), float("-inf"), 0.5]]
        response = await shop.post(results=True)
        assert summarize(response) == (200, "COMMITTED")
        assert response.json()["results"]["seats"] == ["NaN", "Infinity", "-Infinity", 0.5]


@pytest.mark.parametrize("vote", [YES, NO])
async def test_outcome_is_final_and_is_included_for_other_payloads(vote: Any) -> None:
    async with open_shop() as shop:
        shop.bank.script["prepare"] = vote
        outcome = (await shop.post()).json()
        shop.bank.leave()
        assert (await shop.post(created_ms=float(NOW_MS), attempts=1.0, txid=None)).json() == outcome
        assert (await shop.post(txid=outcome["txid"], key=None, created_ms=None)).json() == outcome
        reused = await shop.post(payloads={"bank": 70})
        assert summarize(reused) == (409, "key_reused")
        assert outcome.pop("outstanding", None) == ([] if vote is YES else None)
        assert reused.json()["outcome"] == outcome


@pytest.mark.parametrize(
    "changes",
    [
        {"key": None},
        {"key": ""},
        {"key": 7},
        {"created_ms": NOW_MS // 1000},
        {"created_ms": NOW_MS + 0.5},
        {"created_ms": [NOW_MS]},
        {"attempts": 0},
        {"attempts": True},
        {"attempts": 2, "key": None, "created_ms": None},
        {"txid": str(new_txid())},
        {"ticket": 1},
    ],
)
async def test_invalid_parameters_have_no_effect(changes: dict[str, Any]) -> None:
    async with open_shop() as shop:
        assert await shop.book(**changes) == (400, "bad_request")
        assert not shop.bank.heard


async def test_errors_suggest_the_parameters_of_a_key() -> None:
    async with open_shop() as shop:
        assert "did you mean 'attempts'" in (await shop.post(attempt=2)).json()["message"]
        assert "pass a key" in (await shop.post(key=None, created_ms=None)).json()["message"]


async def test_header_is_a_key_without_a_time() -> None:
    async def post(header: str, **changes: Any) -> httpx.Response:
        body = {"payloads": BOOKING, "results": True, **changes}
        return await shop.http.post("/v1/submit", json=body, headers=[(b"Idempotency-Key", header.encode())])

    async with open_shop() as shop:
        shop.seats.script["prepare"] = [*YES, {"seat": "A1"}]
        first = (await post("order 1")).json()
        assert (first["state"], first["results"]) == ("COMMITTED", {"seats": {"seat": "A1"}, "bank": None})
        assert (await post('"order 1"', key="order 1")).json() == first
        assert (await shop.post(key="order 1", created_ms=None, results=True)).json() == first
        assert "results" not in (await shop.http.get("/v1/status", params={"txid": first["txid"]})).json()
        assert (await shop.http.get("/v1/find_key", params={"key": "order 1"})).json()["txid"] == first["txid"]

        reused = await post("order 1", created_ms=NOW_MS - 1)
        assert (summarize(reused), reused.json()["outcome"]["txid"]) == ((409, "key_reused"), first["txid"])
        for refused in (post("a", key="b"), post(""), post("Zoë"), post("a", txid=str(new_txid()))):
            assert summarize(await refused) == (400, "bad_request")
        assert len(list_prepares(shop.bank)) == 1


async def test_results_that_are_forgotten_during_the_wait_are_still_returned(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_shop() as shop:
        shop.bank.script["commit"] = SILENCE
        first = (await shop.post(results=True)).json()
        repeat = asyncio.ensure_future(shop.post(results=True, wait="completed"))
        assert await is_still_waiting(repeat)
        monkeypatch.setattr(Results, "get_packed", lambda *_: None)  # this ledger has no disk to delete them from
        shop.bank.speak(True)
        assert (await repeat).json()["results"] == first["results"]


async def test_key_that_may_be_missing_does_not_look_refused() -> None:
    async with open_shop() as shop:
        shop.set_ledger(key_gap=KeyGap("recovery", 1))
        assert await shop.book(created_ms=None) == (503, "unavailable")
        assert not shop.bank.heard


async def test_database_as_a_participant_is_refused() -> None:
    async with open_shop() as shop:
        assert await shop.book(payloads={"orders": 1}) == (409, "bad_request")


async def test_resend_continues_after_the_last_attempt() -> None:
    async with open_shop() as shop:
        shop.bank.script["prepare"] = BUSY
        assert await shop.book(attempts=2) == (503, "unavailable")
        assert len(list_prepares(shop.bank)) == 2
        shop.bank.script["prepare"] = YES
        assert await shop.book(attempts=2) == (200, "COMMITTED")


async def test_unknown_participant_holds_no_slot_and_may_still_start() -> None:
    async with open_shop() as shop, asyncio.timeout(3):
        for _ in range(3):
            assert await shop.book(payloads={"mail": 1}) == (503, "unavailable")
        assert len(shop.served.proposed(Decide)) == 1
        await Bank("mail").join(shop.served)
        assert await shop.book(payloads={"mail": 1}) == (200, "COMMITTED")


async def test_resend_cures_overload_isolation_and_doubt() -> None:
    async with open_shop() as shop:
        consensus = shop.served.consensus
        consensus.refusing = Overloaded("the queue is full")
        assert await shop.book(locks=["A1"]) == (503, "overloaded")
        consensus.refusing = None
        consensus.is_isolated = True
        assert await shop.book() == (503, "unavailable")
        consensus.is_isolated = False
        shop.bank.script["prepare"] = SILENCE
        call = asyncio.ensure_future(shop.book())
        await async_until(lambda: shop.bank.silent)
        consensus.held = True
        shop.bank.speak(YES)
        assert await call == (504, "in_doubt")
        assert await shop.book() == (503, "unavailable")
        consensus.release()
        assert await shop.book() == (200, "COMMITTED")
        assert len(list_prepares(shop.bank)) == 1


async def test_slow_participant_gives_504_at_the_time_limit() -> None:
    async with open_shop() as shop:
        shop.bank.script["prepare"] = SILENCE
        async with asyncio.timeout(31):
            assert await shop.book(attempts=1000) == (504, "in_doubt")
        shop.bank.speak(YES)
        assert await shop.book() == (200, "COMMITTED")


@pytest.mark.parametrize("vote", [YES, NO])
async def test_wait_for_completion_does_not_hide_an_outcome_at_the_time_limit(vote: Any) -> None:
    async with open_shop() as shop:
        shop.served.consensus.log.append(Decide(txid_for(**KEY), Verdict.ABORT, (), "resolved", "", NOW_MS))
        shop.seats.script.update(commit=SILENCE, abort=lambda txid: txid == txid_for(**KEY) or SILENCE)
        shop.bank.script["prepare"] = vote
        outcome = (await shop.post()).json()
        shop.seats.leave()
        async with asyncio.timeout(51):
            completed = (await shop.post(wait="completed", timeout_ms=30_000)).json()
        assert completed == {**outcome, "outstanding": ["seats"]}


async def test_completed_refusal_waits_for_a_disconnected_participant() -> None:
    async with open_shop() as shop:
        shop.bank.script["prepare"] = NO
        assert await shop.book() == (200, "ABORTED")
        shop.bank.leave()
        call = asyncio.ensure_future(shop.book(wait="completed"))
        assert await is_still_waiting(call)
        await shop.bank.join(shop.served)
        assert await call == (200, "ABORTED")
        assert shop.bank.told(txid_for(**KEY)) == ["abort"]


async def test_forgotten_key_gives_410() -> None:
    async with open_shop() as shop:
        shop.served.consensus.log.append(AdvanceHorizon(NOW_MS + 1))
        assert await shop.book() == (410, "forgotten")


async def test_lost_key_gives_410_until_its_outcome_is_recorded() -> None:
    async with open_shop() as shop:
        shop.set_ledger(gap=LostRange(1, 0, NOW_MS + 1))
        assert await shop.book() == (410, "forgotten")
        consensus = shop.served.consensus
        consensus.behind = True
        consensus.log.append(RecordLostOutcome(txid_for(**KEY), Verdict.COMMIT, ("bank",), "ann", "paid", NOW_MS))
        assert await shop.book() == (503, "unavailable")
        consensus.behind = False
        assert await shop.book() == (200, "COMMITTED")


@pytest.mark.parametrize(("ahead_ms", "result"), [(0, (409, "bad_request")), (HOUR_MS, (503, "unavailable"))])
async def test_future_time_is_refused_unless_another_node_accepts_it(ahead_ms: int, result: tuple[int, str]) -> None:
    async with open_shop() as shop:
        shop.served.consensus.offsets = {NodeName("n1"): ahead_ms, NodeName("n3"): None}
        assert await shop.book(created_ms=NOW_MS + HOUR_MS) == result
        assert not shop.bank.heard


async def test_old_cluster_version_is_refused_unless_the_node_lags_or_is_starting() -> None:
    async with open_shop() as shop:
        shop.set_ledger(DIGESTS_VERSION - 1)
        assert await shop.book() == (409, "unavailable")
        assert not shop.bank.heard
        shop.served.consensus.held = True
        assert await shop.book() == (503, "unavailable")
        shop.served.consensus.held = False
        call = asyncio.ensure_future(shop.book())
        assert await is_still_waiting(call)
        shop.set_ledger(NEWEST)
        assert await call == (200, "COMMITTED")


async def test_stopping_node_advises_a_resend() -> None:
    async with served_over_http() as world:
        bank = await Bank("bank", prepare=SILENCE).join(world.served)
        call = asyncio.create_task(world.post("submit", payloads={"bank": 1}, timeout_ms=60_000, **KEY))
        await async_until(lambda: bank.silent)
        await world.port.stop()
        assert summarize(await call) == (504, "in_doubt")
        assert "same key" in (await call).json()["message"]
        bank.speak(YES)


test_stopping_node_advises_a_resend.REAL_TIME = True  # type: ignore[attr-defined]


async def test_disconnect_starts_no_further_attempt() -> None:
    async with open_shop() as shop:
        shop.bank.script["prepare"] = SILENCE
        unread = [json.dumps({**KEY, "payloads": BOOKING}).encode()]

        async def receive() -> dict[str, Any]:
            if unread:
                return {"type": "http.request", "body": unread.pop()}
            await async_until(lambda: shop.bank.silent)
            return {"type": "http.disconnect"}

        headers = [(b"content-type", b"application/json")]
        scope = {"type": "http", "scheme": "http", "method": "POST", "path": "/v1/submit", "headers": headers}
        await shop.app(scope, receive, asyncio.Queue[Any]().put)
        await asyncio.sleep(30)  # virtual time
        assert shop.bank.heard == [("prepare", txid_for(**KEY)), ("abort", txid_for(**KEY))]


async def answer_aborts_slowly(shop: Shop, call: asyncio.Future[Any]) -> None:
    shop.seats.script["abort"] = shop.bank.script["abort"] = SILENCE
    while not call.done():
        await asyncio.wait([call], timeout=2)
        shop.seats.speak(True)
        shop.bank.speak(True)


async def test_slow_releases_of_many_attempts_fit_in_one_call() -> None:
    async with open_shop() as shop:
        txids = [txid_for(**KEY, attempt=number) for number in range(11)]
        for txid in txids:
            shop.served.consensus.log.append(Decide(txid, Verdict.ABORT, (), "resolved", "", NOW_MS))
        call = asyncio.ensure_future(shop.book())
        await answer_aborts_slowly(shop, call)
        assert await call == (200, "COMMITTED")
        assert all(shop.seats.told(txid) and shop.bank.told(txid) for txid in txids)


async def test_hung_participant_leaves_slots_free_and_its_keys_finish_later() -> None:
    async with open_shop() as shop:
        keys = [f"order {number}" for number in range(limits.HTTP_OPERATIONS_MAX)]
        for key in keys:
            shop.served.consensus.log.append(Decide(txid_for(key, NOW_MS), Verdict.ABORT, (), "resolved", "", NOW_MS))
        shop.bank.script["abort"] = SILENCE
        calls = asyncio.gather(*(shop.book(key=key) for key in keys))
        assert await is_still_waiting(calls)
        assert await shop.book(payloads={"seats": "B2"}) == (200, "COMMITTED")
        assert set(await calls) == {(503, "unavailable")}
        for _ in range(4):
            calls = asyncio.gather(*(shop.book(key=key) for key in keys))
            await answer_aborts_slowly(shop, calls)
        assert set(await calls) == {(200, "COMMITTED")}
