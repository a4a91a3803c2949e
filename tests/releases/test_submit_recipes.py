"""The recipes from the manual of release 0.9.0 still sell the last seat once, despite duplicates and aborts."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any

import psycopg
import pytest

from raftcoord import Client, TxId, txid_for
from raftcoord._internal.env import wall_ms
from raftcoord.config import Address, Config
from raftcoord.participants.database import VoteNo
from raftcoord.participants.serve import serve_in_thread
from raftcoord.processes.local_cluster import LocalCluster, find_free_ports, write_local_config
from raftcoord.tools.database_servers import DatabaseServer
from tests.releases.recipes import pasted_program
from tests.support.until import until

pytestmark = pytest.mark.cluster

HTTP = pasted_program("submit over http")
PARTICIPANTS = pasted_program("gateway participants")
create_order = pasted_program("gateway")["create_order"]
CREATED_MS = wall_ms()


class Orders(PARTICIPANTS["Orders"]):
    concurrency = 4


class FailingSeats(PARTICIPANTS["Seats"]):
    fails_once = threading.Event()

    def reserve(self, connection: Any, seat: str) -> None:
        if self.fails_once.is_set():
            self.fails_once.clear()
            raise OSError("a brief failure")
        super().reserve(connection, seat)


class StrictSeats(PARTICIPANTS["Seats"]):
    """Refuses a seat that is only reserved, as most participants do."""

    def reserve(self, connection: Any, seat: str) -> None:
        try:
            super().reserve(connection, seat)
        except VoteNo:
            raise VoteNo("the seat is taken") from None


@dataclass
class Shop:
    node: str
    client: Client
    database: str

    def post(self, operation: str, **parameters: Any) -> Any:
        return HTTP["post"](self.node, operation, **parameters)

    def submit(self, key: str, seat: str, **options: Any) -> Any:
        return HTTP["submit"]([self.node], {"strict": seat}, key, CREATED_MS, **options)

    def order(self, key: str, seat: str, customer: str = "alice") -> Any:
        """Repeat an order while its status is 503, as a web client does."""

        def final_response() -> Any:
            status, body = create_order(self.client, customer, key, {"seat": seat})
            return None if status == 503 else (status, body)

        return until(final_response)

    def reserve(self, txid: str, participant: str, seat: str) -> None:
        """Leave a reservation, as a coordinator does that dies during the votes."""
        self.post("call", txid=txid, participant=participant, payload=seat, timeout_ms=10_000, held_ms=600_000)
        assert self.query("SELECT sold FROM seats WHERE seat = %s", seat) == [(False,)]

    def query(self, sql: str, *values: Any) -> list[Any]:
        with psycopg.connect(self.database) as connection:
            return connection.execute(sql, values).fetchall()

    def has_lock_waiter(self) -> bool:
        sql = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
        return bool(self.query(sql))


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory, postgresql: DatabaseServer) -> Iterator[Shop]:
    config = write_local_config(tmp_path_factory.mktemp("recipes"), nodes=1)
    (port,) = find_free_ports(1)
    node = replace(config.nodes[0], http=Address("127.0.0.1", port))
    assert config.path is not None
    config.path.write_text(replace(config, nodes=(node,)).to_yaml())
    config = Config.load(config.path)
    database = postgresql.create_database(f"recipes_{TxId.new()}")
    cluster = LocalCluster(config, throwaway=True)
    participants = {"orders": Orders, "seats": FailingSeats, "strict": StrictSeats}
    with ExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("no_proxy", "*")
        stack.callback(cluster.kill, node.name)
        cluster.start_all()
        client = stack.enter_context(Client.from_config(config))
        client.cluster_id(timeout=30)
        for name, kind in participants.items():
            stack.callback(serve_in_thread(kind(name, database), name, config))
        made = Shop(f"http://127.0.0.1:{port}", client, database)
        until(lambda: set(made.post("node")["participants"]) == set(participants))
        yield made


def txid(key: str, attempt: int) -> str:
    return str(txid_for(key, CREATED_MS, attempt))


def test_http_txids_match_the_clients() -> None:
    for attempt in range(50):
        assert HTTP["txid_for"]("pay Zoë", CREATED_MS, attempt) == txid("pay Zoë", attempt)
    assert str(txid_for("pay order-4711", 1800000000000, 1)) == "01a3185c500078d0b0cbd5c471f0d3e7"


def test_http_duplicates_get_the_seat_that_an_aborted_attempt_reserved(shop: Shop) -> None:
    shop.reserve(txid("aborted", 0), "strict", "A1")
    shop.post("resolve", txid=txid("aborted", 0))
    with ThreadPoolExecutor(4) as pool:
        outcomes = list(pool.map(shop.submit, ["aborted"] * 4, ["A1"] * 4))
    in_python = shop.client.submit({"strict": "A1"}, key="aborted", created_ms=CREATED_MS)
    assert {(each["state"], each["txid"]) for each in outcomes} == {("COMMITTED", str(in_python.txid))}


def test_http_duplicate_waits_for_the_running_attempt(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    post = HTTP["post"]
    with ThreadPoolExecutor(2) as pool, psycopg.connect(shop.database) as blocker:

        def unblock_at_await(node: str, operation: str, *others: Any, **parameters: Any) -> Any:
            if operation == "await":
                blocker.rollback()
            return post(node, operation, *others, **parameters)

        monkeypatch.setitem(HTTP, "post", unblock_at_await)
        blocker.execute("INSERT INTO seats VALUES ('A2', false)")
        first, second = pool.map(shop.submit, ["running"] * 2, ["A2"] * 2)
    assert (second["state"], second["txid"]) == ("COMMITTED", first["txid"])


def test_http_key_keeps_its_refusal_and_rejects_other_payloads(shop: Shop) -> None:
    assert shop.submit("winner", "A3")["state"] == "COMMITTED"
    refusal = shop.submit("loser", "A3")
    assert refusal["cause"] == "voted-no"
    assert shop.submit("loser", "A3") == refusal
    with pytest.raises(HTTP["KeyReused"], match="COMMITTED"):
        shop.submit("winner", "A4")


def test_http_recorded_attempts_do_not_use_up_the_tries(shop: Shop) -> None:
    for attempt in range(10):
        shop.post("resolve", txid=txid("outage", attempt))
    outcome = shop.submit("outage", "A5")
    assert outcome["state"] == "COMMITTED"
    assert shop.submit("outage", "A5", tries=1) == outcome


def test_http_caller_starts_no_attempt_while_a_participant_is_down(shop: Shop) -> None:
    shop.post("resolve", txid=txid("down", 0))
    with pytest.raises(HTTP["TryLater"]):
        HTTP["submit"]([shop.node], {"absent": None}, "down", CREATED_MS, tries=2)
    assert shop.post("status", txid=txid("down", 1))["state"] == "UNDECIDED"


def test_http_caller_resends_the_txid_after_a_lost_response(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    post = HTTP["post"]

    def lose_response(*arguments: Any, **parameters: Any) -> None:
        monkeypatch.setitem(HTTP, "post", post)
        post(*arguments, **parameters)
        raise HTTP["requests"].Timeout

    monkeypatch.setitem(HTTP, "post", lose_response)
    assert shop.submit("lost", "A6")["state"] == "COMMITTED"


def test_gateway_duplicates_get_one_order_after_an_aborted_attempt(shop: Shop) -> None:
    FailingSeats.fails_once.set()
    with ThreadPoolExecutor(4) as pool:
        responses = list(pool.map(shop.order, ["click"] * 4, ["B1"] * 4))
    ((number,),) = shop.query("SELECT number FROM orders WHERE body LIKE %s", "%B1%")
    assert responses == [(201, {"number": number})] * 4
    assert not FailingSeats.fails_once.is_set()
    assert shop.order("click", "B2") == (422, {"error": "[key-reused] the key belongs to another order"})
    assert shop.order("click", "B1", "bob") == (422, {"error": "seat B1 is sold"})


def test_gateway_refuses_a_seat_that_confirm_could_not_find(shop: Shop) -> None:
    number: Any = 12
    assert shop.order("number", number) == (422, {"error": "the seat must be a string"})


def test_gateway_is_not_refused_by_the_reservation_of_a_dead_gateway(shop: Shop) -> None:
    dead = str(TxId.new())
    shop.reserve(dead, "seats", "B3")
    status, _ = create_order(shop.client, "alice", "crash", {"seat": "B3"})
    assert status != 422
    shop.post("finish", txid=dead, participants=["seats"])
    status, _ = shop.order("crash", "B3")
    assert status == 201


@pytest.mark.parametrize("ending", ["commit", "rollback"])
def test_gateway_waits_for_a_racing_insert(shop: Shop, ending: str) -> None:
    row = [json.dumps(["alice", ending]), json.dumps({"seat": ending})]
    with ThreadPoolExecutor(1) as pool, psycopg.connect(shop.database) as rival:
        rival.execute("INSERT INTO orders (key, body, confirmed) VALUES (%s, %s, true)", row)
        response = pool.submit(shop.order, ending, ending)
        until(shop.has_lock_waiter)
        getattr(rival, ending)()
    ((number,),) = shop.query("SELECT number FROM orders WHERE key = %s AND body = %s", *row)
    assert response.result() == (201, {"number": number})
