"""One call gives the provider one key, whatever happens to the nodes and participants. Pass ``-s`` for the table."""

import os
from collections.abc import Iterator

import pytest

from raftcoord.tools.database_servers import DatabaseServer
from tests.judges.charges.events import (
    EVENTS,
    IMPATIENT_CALLER,
    KILLED_ADAPTER,
    KILLED_NODE,
    KILLED_PAYMENT,
    ONE_EXCEPTION,
)
from tests.judges.charges.shop import Call, Event, Result, Shop, Table, open_shop

pytestmark = pytest.mark.cluster

CALLS = {
    "RemoteStep, Python": Call("step", "python"),
    "RemoteStep, HTTP caller": Call("step", "http"),
    "HTTP participant, Python": Call("gateway", "python"),
    "HTTP participant, HTTP caller": Call("gateway", "http"),
}
CELLS = [
    pytest.param(event, column, id=f"{call.payment}-{call.caller}-{event.name}")
    for column, call in CALLS.items()
    for event in EVENTS
    if event is not KILLED_ADAPTER or call.payment == "gateway"
    if event is not IMPATIENT_CALLER or call.caller == "http"
]


def check(result: Result, event: Event) -> None:
    assert result.wrong_data == []
    assert (str(result.statement), result.ending) == (event.expected, event.ending), result.reason


@pytest.mark.slow("it starts three nodes and three participants, and kills some during a payment")
class TestOnSqlite:
    @pytest.fixture(scope="class")
    @classmethod
    def shop(cls, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
        with open_shop(tmp_path_factory.mktemp("shop"), nodes=3) as opened:
            yield opened

    @pytest.mark.parametrize("event", [ONE_EXCEPTION, KILLED_PAYMENT, KILLED_NODE], ids=lambda event: event.name)
    def test_one_order_makes_one_charge(self, shop: Shop, event: Event) -> None:
        check(shop.place_order(event, Call()), event)


@pytest.mark.nightly
class TestOnPostgresql:
    @pytest.fixture(scope="class")
    @classmethod
    def shop(cls, tmp_path_factory: pytest.TempPathFactory, postgresql: DatabaseServer) -> Iterator[Shop]:
        def make_url(name: str) -> str:
            return postgresql.create_database(f"charges_{name}_{os.getpid()}")

        with open_shop(tmp_path_factory.mktemp("shop"), nodes=5, make_url=make_url) as opened:
            yield opened

    @pytest.fixture(scope="class")
    @classmethod
    def table(cls) -> Iterator[Table]:
        table = Table("One saga on five nodes with PostgreSQL: provider calls / distinct keys / refunds")
        yield table
        print(table)

    @pytest.mark.parametrize(("event", "column"), CELLS)
    def test_one_order_makes_one_charge(self, shop: Shop, table: Table, event: Event, column: str) -> None:
        result = shop.place_order(event, CALLS[column])
        table.add(event.name, column, str(result))
        check(result, event)

    def test_each_node_accepts_a_key_without_a_time(self, shop: Shop) -> None:
        part = {"order": 0, "actions": ["work"]}
        responses = shop.post_to_each_node("saga", lambda node: {"steps": [{"orders": part}], "key": f"through {node}"})
        assert [each.get("state", each) for each in responses.values()] == ["COMMITTED"] * 5
