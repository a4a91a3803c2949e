"""The load generator pays each order at most once, whatever responses it receives."""

import asyncio
import itertools
import random
from collections.abc import Callable, Mapping
from itertools import islice

from raftcoord._internal.concurrency.loops import wait_until
from raftcoord.errors import Aborted, InDoubt, Overloaded, Unavailable
from raftcoord.tools.drills.rig.client_history import History
from raftcoord.tools.drills.rig.load import LoadGenerator
from raftcoord.tools.drills.rig.orders import Order, OrderGenerator
from raftcoord.types import Answer, Outcome, Payload, State, TxId

ORDERS = tuple(islice(OrderGenerator(1).orders(), 20))


class ScriptedClient:
    """A fake client whose first submits follow ``script``. Later submits commit."""

    def __init__(self, *script: str, resolves_to: State = State.COMMITTED) -> None:
        self.script = list(script)
        self.resolves_to = resolves_to
        self.submitted: list[TxId] = []
        self.resolved: list[TxId] = []
        self.unreachable = 0

    async def submit(self, payloads: Mapping[str, Payload], *, txid: TxId, timeout: float, wait: str) -> Outcome:
        self.submitted.append(txid)
        await asyncio.sleep(0)
        match self.script.pop(0) if self.script else "commit":
            case "unavailable":
                raise Unavailable("no node; try again")
            case "overloaded":
                raise Overloaded("full; try again")
            case "doubt":
                raise InDoubt(txid, "the node is gone")
            case "aborted":
                raise Aborted(txid, "locked")
            case "no":
                return Outcome(txid, False, "locked", 1, 2)
        return Outcome(txid, True, "", 1, 2)

    async def resolve(self, txid: TxId, *, timeout: float) -> Answer:
        self.resolved.append(txid)
        await asyncio.sleep(0)
        if self.unreachable:
            self.unreachable -= 1
            raise Unavailable("no node; try again")
        return Answer(txid, self.resolves_to, "", 1, 3)


def pay(
    client: ScriptedClient, *orders: Order, in_flight: int = 1, give_up_s: float = 5.0
) -> tuple[History, list[Order]]:
    history = History()
    load = LoadGenerator([client], history, random.Random(0))
    return history, asyncio.run(load.pay_all(orders, in_flight, give_up_s))


def test_every_order_is_paid_once_without_faults() -> None:
    client = ScriptedClient()
    history, unpaid = pay(client, *ORDERS, in_flight=4)
    assert unpaid == []
    assert len(client.submitted) == history.committed == len(ORDERS)


def test_failed_order_is_retried_with_new_txid() -> None:
    client = ScriptedClient("no", "aborted", "unavailable", "overloaded")
    history, unpaid = pay(client, ORDERS[0])
    assert unpaid == []
    assert len(set(client.submitted)) == 5
    assert [told.certainty for told in history.responses] == [
        "known",
        "known",
        "not attempted",
        "not attempted",
        "known",
    ]


def test_in_doubt_order_is_not_retried_if_committed() -> None:
    client = ScriptedClient("doubt")
    client.unreachable = 2
    history, unpaid = pay(client, ORDERS[0])
    assert unpaid == []
    assert len(client.submitted) == 1
    assert client.resolved == client.submitted * 3
    assert history.committed == 1


def test_in_doubt_order_is_retried_if_aborted() -> None:
    client = ScriptedClient("doubt", resolves_to=State.ABORTED)
    history, unpaid = pay(client, ORDERS[0])
    assert unpaid == []
    assert len(client.submitted) == 2
    assert history.committed == 1


def test_unresolvable_order_is_not_resubmitted() -> None:
    client = ScriptedClient("doubt")
    client.unreachable = 10_000
    history, unpaid = pay(client, ORDERS[0], give_up_s=0.05)
    assert unpaid == [ORDERS[0]]
    assert history.in_doubt_txids() == tuple(client.submitted)


def test_repeatedly_aborted_order_stays_unpaid() -> None:
    client = ScriptedClient(*["no"] * 1000)
    _, unpaid = pay(client, ORDERS[0], give_up_s=0.05)
    assert unpaid == [ORDERS[0]]


def run_at_rate(
    client: ScriptedClient, until: Callable[[LoadGenerator], bool], *, in_flight_max: int
) -> tuple[History, LoadGenerator]:
    async def scenario() -> tuple[History, LoadGenerator]:
        history = History()
        load = LoadGenerator([client], history, random.Random(0))
        async with asyncio.TaskGroup() as group:
            group.create_task(load.run_at_rate(itertools.cycle(ORDERS), 1000.0, in_flight_max))
            await wait_until(lambda: until(load), 5.0)
            load.stop()
        return history, load

    return asyncio.run(scenario())


def test_fixed_rate_load_never_retries() -> None:
    client = ScriptedClient("no", "doubt", "unavailable")
    history, load = run_at_rate(client, lambda load: load.history.committed >= 10, in_flight_max=8)
    assert len(client.submitted) == len(history.attempts) >= 13
    assert load.in_flight == 0
    assert len(history.in_doubt_txids()) == 1


def test_orders_over_in_flight_limit_are_skipped() -> None:
    client = ScriptedClient()
    history, load = run_at_rate(client, lambda load: load.held_back >= 3, in_flight_max=0)
    assert history.attempts == {}
    assert load.held_back >= 3


def test_all_in_doubt_orders_are_resolved() -> None:
    async def scenario() -> History:
        client = ScriptedClient("doubt", "doubt", resolves_to=State.ABORTED)
        client.unreachable = 3
        history = History()
        load = LoadGenerator([client], history, random.Random(0))
        for order in ORDERS[:2]:
            await load.submit_order(order)
        assert len(history.in_doubt_txids()) == 2
        await load.resolve_in_doubt(asyncio.get_running_loop().time() + 5)
        return history

    assert asyncio.run(scenario()).in_doubt_txids() == ()
