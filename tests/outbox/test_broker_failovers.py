"""The adapters follow the failovers of real brokers, and replace silent connections."""

import asyncio
from contextlib import closing
from typing import Any

import pytest
import redis

from raftcoord.outbox import NotDelivered
from raftcoord.outbox.adapters import broker_for
from raftcoord.outbox.targets import common
from raftcoord.processes.ports import find_free_ports
from tests.databases.proxy import Proxy
from tests.outbox.brokers import BROKERS, Broker, Kafka, Nats, RabbitMq, Redis, Start
from tests.outbox.targets import message
from tests.support.ports import CLOSED_PORT
from tests.support.until import until

pytestmark = pytest.mark.nightly


def deliver(adapter: Any) -> str:
    """Retry a message as the relay does, and return its id."""
    sent = message()
    until(lambda: adapter.send(sent) is None, "the message to be accepted", seconds=60)
    return sent.id


def ids(broker: Broker) -> list[str]:
    return [each.id for each in until(broker.messages)]


def hosts(*brokers: Broker) -> str:
    return ",".join(f"127.0.0.1:{each.port}" for each in brokers)


def command(broker: Broker, *words: object) -> Any:
    with closing(redis.Redis.from_url(broker.url, decode_responses=True)) as client:
        return client.execute_command(*words)


@pytest.mark.parametrize("kind", BROKERS)
def test_adapter_survives_dead_host_and_hung_connection(
    kind: type[Broker], start: Start, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(common, "ANSWER_S", 200.0)  # heartbeats must detect it
    proxies = []

    def add_proxy(broker: Broker) -> None:
        proxies.append(proxy := Proxy(broker.port))
        request.addfinalizer(proxy.close)
        if kind is Kafka:
            broker.arguments = ("--override", f"advertised.listeners=PLAINTEXT://127.0.0.1:{proxy.port}")

    broker = start(kind, prepare=add_proxy)
    with closing(
        broker_for(broker.url.replace(f":{broker.port}", f":{CLOSED_PORT},127.0.0.1:{proxies[0].port}"))
    ) as adapter:
        adapter.send(message())
        proxies[0].silence_open_connections()
        assert deliver(adapter) in ids(broker)


@pytest.mark.parametrize("kind", [Nats, RabbitMq])
def test_timeout_closes_connection(kind: type[Broker], start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(common, "HEARTBEAT_S", 600)
    broker = start(kind)
    with (
        closing(Proxy(broker.port)) as proxy,
        closing(broker_for(broker.url.replace(f":{broker.port}", f":{proxy.port}"))) as adapter,
    ):
        adapter.send(message())
        proxy.silence_open_connections()
        with monkeypatch.context() as patch:
            patch.setattr(common, "ANSWER_S", 0.2)
            with pytest.raises(NotDelivered, match="did not acknowledge"):
                adapter.send(message())
        adapter.send(message())


@pytest.mark.parametrize("fault", [Broker.kill, Broker.suspend])
def test_nats_fails_over_to_announced_server(start: Start, fault: Any) -> None:
    routes = [f"nats://127.0.0.1:{port}" for port in find_free_ports(3)]
    first, second, _ = (
        start(
            Nats,
            "-n",
            f"s{n}",
            "--cluster_name",
            "c",
            "--cluster",
            route,
            "--routes",
            ",".join(routes),
            has_topic=False,
        )
        for n, route in enumerate(routes)
    )
    until(lambda: asyncio.run(second._with_stream(lambda stream: stream.add_stream(name="orders", num_replicas=3))))
    with closing(broker_for(first.url)) as adapter:
        deliver(adapter)
        fault(first)
        deliver(adapter)
        adapter.cancel()  # a new client has the announced servers, too
        deliver(adapter)


def test_redis_finds_primary_in_host_list(start: Start) -> None:
    first, second = start(Redis), start(Redis)
    with closing(broker_for(f"redis://{hosts(first, second)}/0")) as adapter:
        assert deliver(adapter) in ids(first)
        command(first, "REPLICAOF", "127.0.0.1", second.port)
        assert deliver(adapter) in ids(second)


def test_redis_reconnects_when_address_moves(start: Start) -> None:
    first, second = start(Redis), start(Redis)
    with closing(Proxy(first.port)) as proxy, closing(broker_for(f"redis://127.0.0.1:{proxy.port}")) as adapter:
        deliver(adapter)
        command(first, "REPLICAOF", "127.0.0.1", second.port)
        proxy.upstream = second.port
        assert deliver(adapter) in ids(second)


def test_redis_follows_sentinel_failover(start: Start) -> None:
    first = start(Redis, "--repl-diskless-sync-delay", 0)
    second = start(Redis, "--replicaof", "127.0.0.1", first.port)
    until(lambda: command(second, "INFO")["master_link_status"] == "up")

    class Sentinel(Redis):
        def command(self) -> tuple[list[str], dict[str, str]]:
            (self.directory / "conf").write_text(
                f"bind 127.0.0.1\nport {self.port}\nrequirepass a+b\nsentinel monitor shop 127.0.0.1 {first.port} 1\n"
                "sentinel down-after-milliseconds shop 2000\n"
            )
            return ["redis-server", "conf", "--sentinel"], {}

    sentinel = start(Sentinel, has_topic=False)
    until(lambda: "known-replica" in (sentinel.directory / "conf").read_text())
    url = f"redis://127.0.0.1:{CLOSED_PORT},{hosts(sentinel)}/0?sentinel=shop"
    with closing(broker_for(url)) as adapter, pytest.raises(NotDelivered, match="sentinel_password"):
        adapter.send(message())
    with closing(broker_for(f"{url}&sentinel_password=a+b")) as adapter:
        assert deliver(adapter) in ids(first)
        first.kill()
        assert deliver(adapter) in ids(second)


def test_redis_cluster_is_detected_and_followed(start: Start) -> None:
    buses = find_free_ports(3)
    entry, owner, replica = nodes = [start(Redis, "--cluster-enabled", "yes", "--cluster-port", bus) for bus in buses]
    for epoch, node in enumerate(nodes, 1):  # with equal epochs, the dead owner's claim can outrank the takeover
        command(node, "CLUSTER", "SET-CONFIG-EPOCH", epoch)
    command(entry, "CLUSTER", "ADDSLOTS", 0)
    command(owner, "CLUSTER", "ADDSLOTSRANGE", 1, 16383)
    for node in (owner, replica):
        command(node, "CLUSTER", "MEET", "127.0.0.1", entry.port, buses[0])
    until(lambda: command(replica, "CLUSTER", "REPLICATE", command(owner, "CLUSTER", "MYID")))
    until(lambda: all(command(node, "CLUSTER INFO")["cluster_state"] == "ok" for node in nodes))
    until(lambda: command(replica, "INFO")["master_link_status"] == "up")
    with closing(broker_for(entry.url)) as adapter:
        assert deliver(adapter) in ids(owner)
        owner.kill()
        command(replica, "CLUSTER", "FAILOVER", "TAKEOVER")
        until(lambda: replica.port in (slots[2][1] for slots in command(entry, "CLUSTER", "SLOTS")), "the takeover")
        assert deliver(adapter) in ids(replica)
        command(replica, "CONFIG", "SET", "appendfsync", "everysec")
        with pytest.raises(NotDelivered, match="appendfsync is everysec"):
            adapter.send(message())
    with closing(broker_for(entry.url)) as adapter, pytest.raises(NotDelivered, match="appendfsync is everysec"):
        adapter.check("orders")
