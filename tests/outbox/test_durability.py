"""The relay reports a message as delivered only after its broker has stored it durably."""

import asyncio
import json
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord.admin.doctor.named_servers import check_target
from raftcoord.errors import ConfigError
from raftcoord.outbox import NotDelivered
from raftcoord.outbox.adapters import Webhook, broker_for
from raftcoord.outbox.targets.rabbitmq import _INVALID_ARGUMENTS, RabbitMqExchange
from raftcoord.tls.authority import Authority
from raftcoord.tls.principals import Principal
from tests.outbox.brokers import Nats, RabbitMq, Redis, Start
from tests.outbox.targets import message
from tests.support.ports import CLOSED_PORT
from tests.support.until import until

redis = pytest.importorskip("redis")

ACCEPT = "#check_durability=false"


class StockRedis(Redis):
    def command(self) -> tuple[list[str], dict[str, str]]:
        return ["redis-server", "--bind", "127.0.0.1", "--port", str(self.port)], {}


def refusal(adapter: Any) -> str:
    with pytest.raises(NotDelivered) as raised:
        adapter.send(message())
    return str(raised.value)


def test_stock_redis_gets_no_message_until_risk_is_accepted(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    broker = start(StockRedis)
    with closing(broker_for(broker.url)) as adapter:
        assert all("appendonly is no" in refusal(adapter) for _ in range(3))
    assert broker.messages() == []
    assert caplog.text.count(ACCEPT) == 1, "the log has the whole advice, once"
    with closing(broker_for(broker.url + ACCEPT)) as adapter:
        adapter.send(message())
    assert len(broker.messages()) == 1


@pytest.mark.parametrize(
    ("name", "value"), [("appendonly", "no"), ("appendfsync", "everysec"), ("maxmemory-policy", "allkeys-lru")]
)
def test_live_change_of_redis_stops_the_next_message(name: str, value: str, start: Start) -> None:
    broker = start(Redis)
    with closing(broker_for(broker.url)) as adapter, closing(redis.Redis.from_url(broker.url)) as admin:
        adapter.send(message())
        before = admin.config_get(name)[name]
        admin.config_set(name, value)
        assert all(f"`CONFIG SET {name} " in refusal(adapter) for _ in range(3))
        assert len(broker.messages()) == 2, "only the message that detects the change reaches the stream"
        admin.config_set(name, before)
        until(lambda: adapter.send(message()) is None)


def test_redis_check_adds_no_round_trip(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    sends, send = [], redis.Connection.send_packed_command
    with closing(broker_for(start(Redis).url)) as adapter:
        adapter.send(message())
        monkeypatch.setattr(redis.Connection, "send_packed_command", lambda *args: sends.append(send(*args)))
        adapter.send(message())
    assert len(sends) == 1


def test_advice_restores_messages_after_restart_without_append_only_file(start: Start) -> None:
    broker = start(Redis)
    with closing(broker_for(broker.url)) as adapter:
        adapter.send(message())
        broker.kill()
        broker.arguments = ("--appendonly", "no")
        broker.start()
        advice = refusal(adapter)
        assert ("restart Redis with appendonly yes" in advice, "`CONFIG SET" in advice) == (True, False)
        broker.kill()
        broker.arguments = ()
        broker.start()
        adapter.send(message())
    assert len(broker.messages()) == 2


def test_lossy_replica_in_host_list_is_skipped(start: Start) -> None:
    primary = start(Redis)
    replica = start(StockRedis, "--replicaof", "127.0.0.1", primary.port)
    with closing(broker_for(f"redis://127.0.0.1:{replica.port},127.0.0.1:{primary.port}")) as adapter:
        adapter.send(message())
    assert len(primary.messages()) == 1


def test_redis_user_needs_config_get_unless_risk_is_accepted(start: Start) -> None:
    users = "--user bob on >b ~orders +xadd --user ann on >a ~orders +xadd +info +config|get"
    broker = start(Redis, *users.split())
    with closing(broker_for(broker.url.replace("//", "//bob:b@"))) as adapter:
        assert "refuses CONFIG GET" in refusal(adapter)
    for url in (broker.url.replace("//", "//bob:b@") + ACCEPT, broker.url.replace("//", "//ann:a@")):
        with closing(broker_for(url)) as adapter:
            adapter.send(message())
    assert len(broker.messages()) == 2


@pytest.mark.parametrize("scheme", ["redis", "nats", "kafka", "amqp"])
@pytest.mark.parametrize("rest", ["?check_durability=false", "#check_durability=no"])
def test_other_spelling_of_option_is_refused(scheme: str, rest: str) -> None:
    with pytest.raises(ConfigError, match=ACCEPT):
        broker_for(f"{scheme}://127.0.0.1:{CLOSED_PORT}{rest}")


def test_option_is_refused_for_webhook() -> None:
    with pytest.raises(ConfigError):
        Webhook(f"http://127.0.0.1:{CLOSED_PORT}/{ACCEPT}")


def test_nats_memory_stream_gets_no_message_until_risk_is_accepted(start: Start) -> None:
    broker = start(Nats, has_topic=False)
    with closing(broker_for(broker.url)) as adapter:
        assert "no JetStream stream" in refusal(adapter)
        asyncio.run(broker._with_stream(lambda js: js.add_stream(name="orders", storage="memory")))
        assert ACCEPT in refusal(adapter)
    assert broker.messages() == []
    with closing(broker_for(broker.url + ACCEPT)) as adapter:
        adapter.send(message())
    assert len(broker.messages()) == 1


@pytest.mark.slow("a request without permission ends only at its timeout")
def test_nats_user_needs_stream_list_unless_risk_is_accepted(start: Start, tmp_path: Path) -> None:
    users = [
        {"user": "admin"},
        {"user": "bob", "password": "b", "permissions": {"publish": "orders"}},
        {"user": "ann", "password": "a", "permissions": {"publish": ["orders", "$JS.API.STREAM.LIST"]}},
    ]
    (tmp_path / "conf").write_text(json.dumps({"authorization": {"users": users}, "no_auth_user": "admin"}, indent=1))
    broker = start(Nats, "-c", tmp_path / "conf")
    with closing(broker_for(broker.url.replace("//", "//bob:b@"))) as adapter:
        why = refusal(adapter)
    assert "$JS.API.STREAM.LIST" in why
    assert ACCEPT in why
    assert broker.messages() == []
    for url in (broker.url.replace("//", "//bob:b@") + ACCEPT, broker.url.replace("//", "//ann:a@")):
        with closing(broker_for(url)) as adapter:
            adapter.send(message())
    assert len(broker.messages()) == 2


def test_nats_account_without_jetstream_is_refused(start: Start, tmp_path: Path) -> None:
    accounts = {"shop": {"users": [{"user": "bob", "password": "b"}]}}
    (tmp_path / "conf").write_text(json.dumps({"accounts": accounts}, indent=1))
    broker = start(Nats, "-c", tmp_path / "conf", has_topic=False)
    with closing(broker_for(broker.url.replace("//", "//bob:b@"))) as adapter:
        assert "cannot check" in refusal(adapter)


def test_nats_adapter_checks_stream_of_each_topic(start: Start) -> None:
    broker = start(Nats)
    asyncio.run(broker._with_stream(lambda js: js.add_stream(name="clicks", storage="memory")))
    with closing(broker_for(broker.url)) as adapter:
        adapter.send(message())
        with pytest.raises(NotDelivered, match="storage: memory"):
            adapter.send(message()._replace(topic="clicks"))


def test_nats_duplicate_without_sequence_is_not_delivered(start: Start) -> None:
    """A subscriber stands in for a replicated stream of NATS 2.10, which records an id before it stores the message."""
    broker = start(Nats, has_topic=False)
    sequences = iter([0, 7])

    async def acknowledge(request: Any) -> None:
        await request.respond(json.dumps({"stream": "orders", "seq": next(sequences), "duplicate": True}).encode())

    async def send_twice(js: Any) -> None:
        await js._nc.subscribe("orders", cb=acknowledge)
        await js._nc.flush()
        assert "has not stored" in await asyncio.to_thread(refusal, adapter)
        await asyncio.to_thread(adapter.send, message())

    with closing(broker_for(broker.url)) as adapter:
        asyncio.run(broker._with_stream(send_twice))


def test_kafka_topic_with_one_replica_gets_no_message_until_risk_is_accepted() -> None:
    url = "kafka:///orders?test.mock.num.brokers=1&allow.auto.create.topics=true"
    with closing(broker_for(url)) as adapter:
        assert "the topic 'orders' has one replica" in refusal(adapter)
        with pytest.raises(NotDelivered, match="one replica"):
            adapter.check("orders")
    with closing(broker_for(url + ACCEPT)) as adapter:
        adapter.send(message())
        adapter.check("orders")


@pytest.mark.nightly
def test_only_transient_rabbitmq_queue_gets_no_message(start: Start) -> None:
    broker = start(RabbitMq)
    limits = {"x-message-ttl": 600_000, "x-dead-letter-exchange": "dead"}
    queues: dict[str, dict[str, Any]] = {
        "plain": {},
        "limited": {"arguments": limits},
        "automatic": {"auto_delete": True},
        "durable": {"durable": True},
        "durable-limited": {"durable": True, "arguments": limits},
        "quorum": {"durable": True, "arguments": {"x-queue-type": "quorum", "x-delivery-limit": 5}},
    }

    def count_messages(name: str) -> int:
        """Declare the queue. That fails if it exists with other properties."""
        queue = asyncio.run(broker._with_channel(lambda channel: channel.declare_queue(name, **queues[name])))
        return int(queue.declaration_result.message_count)

    for name, options in queues.items():
        url = f"{broker.url}?routing_key={name}"
        with closing(broker_for(url)) as adapter:
            assert f"no queue {name!r}" in refusal(adapter)
            count_messages(name)
            if options.get("durable"):
                adapter.send(message())
                continue
            assert f"the queue {name!r} is not durable" in refusal(adapter)
        assert count_messages(name) == 0
        assert "is not durable" in check_target("orders", url, "topic")[0].what
        with closing(broker_for(url + ACCEPT)) as adapter:
            adapter.send(message())

    with closing(RabbitMqExchange(broker.url)) as adapter:  # as if the queue had been deleted during the check
        adapter.check("orders")
        adapter._loop.run(adapter._declare_queue("missing", arguments=_INVALID_ARGUMENTS))
        with pytest.raises(NotDelivered, match="no queue 'missing'"):
            adapter.check("missing")

    broker.control("set_permissions", "guest", "^$", ".*", "^$")
    with closing(broker_for(broker.url)) as adapter:
        assert "the configure permission" in refusal(adapter)
    assert ACCEPT in check_target("orders", broker.url, "topic")[0].what
    with closing(broker_for(broker.url + ACCEPT)) as adapter:
        adapter.send(message())


def test_kafka_topic_is_created_only_on_request() -> None:
    """librdkafka's mock broker creates missing topics, as Kafka does by default."""
    url = "kafka:///ordres?test.mock.num.brokers=3"
    with closing(broker_for(f"{url}&delivery.timeout.ms=1500")) as adapter:
        assert "there is no topic 'ordres': create it" in refusal(adapter)
    with closing(broker_for(f"{url}&allow.auto.create.topics=true")) as adapter:
        adapter.send(message())


@pytest.mark.parametrize("query", ["acks=0", "acks=1", "request.required.acks=1", "acks=1&enable.idempotence=false"])
def test_kafka_url_cannot_weaken_acknowledgements(query: str) -> None:
    with pytest.raises(ConfigError, match="acks"):
        broker_for(f"kafka://127.0.0.1:{CLOSED_PORT}?{query}")


@pytest.mark.parametrize(
    ("url", "remedy"),
    [
        ("kafka://{}?ssl.ca.location=s3cret", "security.protocol=SSL"),
        ("kafka://{}?enable.ssl.certificate.verification=true", "security.protocol=SSL"),
        ("kafka://bob:s3cret@{}?security.protocol=SASL_PLAINTEXT&ssl.ca.location=s3cret", "SASL_SSL"),
        ("amqp://{}?cafile=s3cret", "amqps://"),
        ("redis://{}?ssl_ca_certs=s3cret", "ssl_ca_certs"),
    ],
)
def test_tls_option_without_tls_is_refused(url: str, remedy: str) -> None:
    with pytest.raises(ConfigError, match=remedy) as raised:
        broker_for(url.format(f"127.0.0.1:{CLOSED_PORT}")).close()
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize("url", ["kafka://{}?security.protocol=ssl&{}", "kafka://bob:secret@{}?{}"])
def test_kafka_tls_option_with_tls_is_accepted(url: str) -> None:
    option = "ssl.endpoint.identification.algorithm=https"
    with closing(broker_for(url.format(f"127.0.0.1:{CLOSED_PORT}", option))) as adapter:
        assert adapter._settings["security.protocol"].upper().endswith("SSL")


def test_nats_tls_option_requires_tls(start: Start, tmp_path: Path) -> None:
    pem = Authority.init(tmp_path / "certs", "test").issue(Principal.parse("node:n1"), hosts=["127.0.0.1"])
    plain, encrypted = start(Nats), start(Nats, "--tls", "--tlscert", pem, "--tlskey", pem, has_topic=False)
    with closing(broker_for(f"{plain.url}?cafile={pem}")) as adapter:
        refusal(adapter)
    assert plain.messages() == []
    with closing(broker_for(f"{encrypted.url}?cafile={pem}")) as adapter:
        assert "no JetStream stream" in refusal(adapter)
