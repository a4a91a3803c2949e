"""`raftcoord doctor --to` finds what would stop a relay, and sends nothing."""

import asyncio
from contextlib import closing
from pathlib import Path

import pytest

from raftcoord.admin.doctor.findings import Severity
from raftcoord.admin.doctor.named_servers import check_target
from raftcoord.outbox import NotDelivered
from raftcoord.outbox.adapters import broker_for
from tests.admin.doctor.rows import run_doctor
from tests.outbox.brokers import Kafka, Nats, RabbitMq, Redis, Start
from tests.support.ports import CLOSED_PORT

ACCEPT = "#check_durability=false"


def find_error(url: str, topic: str = "orders") -> str:
    (row,) = check_target(topic, url, "topic")
    assert row.verdict in (Severity.OK, Severity.ERROR)
    return row.what if row.verdict is Severity.ERROR else ""


@pytest.mark.parametrize(
    "kind", [Redis, Nats, *(pytest.param(each, marks=pytest.mark.nightly) for each in (Kafka, RabbitMq))]
)
def test_working_broker_passes_and_gets_no_message(kind: type[Redis], start: Start) -> None:
    broker = start(kind)
    assert find_error(broker.url) == ""
    assert broker.messages() == []


def test_lossy_redis_is_an_error_until_the_risk_is_accepted(start: Start) -> None:
    broker = start(Redis, "--appendfsync", "everysec")
    code, rows = run_doctor("--to", f"orders={broker.url}")
    (row,) = [each for each in rows if each["subject"] == "topic orders"]
    assert (code, row["verdict"]) == (2, "error")
    assert "appendfsync is everysec" in row["what"]
    assert run_doctor("--to", f"orders={broker.url}{ACCEPT}")[0] == 0


def test_redis_user_without_the_permissions_is_an_error(start: Start) -> None:
    broker = start(Redis, "--user", "bob", "on", ">b", "~orders", "+xadd")
    url = broker.url.replace("//", "//bob:b@")
    assert "refuses CONFIG GET" in find_error(url)
    assert find_error(url + ACCEPT) == ""


def test_primary_of_redis_is_checked_instead_of_a_replica(start: Start) -> None:
    primary = start(Redis, "--appendfsync", "everysec")
    replica = start(Redis, "--replicaof", "127.0.0.1", primary.port)
    assert "everysec" in find_error(
        f"redis://127.0.0.1:{CLOSED_PORT},127.0.0.1:{replica.port},127.0.0.1:{primary.port}"
    )
    assert "is a replica" in find_error(replica.url)


def test_nats_stream_in_memory_is_an_error(start: Start) -> None:
    broker = start(Nats)
    asyncio.run(broker._with_stream(lambda js: js.add_stream(name="clicks", storage="memory")))
    assert "storage: memory" in find_error(broker.url, "clicks")
    assert find_error(broker.url + ACCEPT, "clicks") == ""


def test_missing_kafka_topic_is_an_error_and_is_not_created() -> None:
    """librdkafka's mock broker creates missing topics, as Kafka does by default."""
    url = "kafka:///ordres?test.mock.num.brokers=1"
    assert "there is no topic 'ordres'" in find_error(url)
    with closing(broker_for(f"{url}&allow.auto.create.topics=true")) as adapter:
        adapter.check("orders")
        assert "ordres" not in adapter._producer.list_topics(timeout=10).topics


@pytest.mark.parametrize("scheme", ["redis", "nats", "amqp", pytest.param("kafka", marks=pytest.mark.nightly)])
def test_stopped_broker_fails_the_check_without_showing_the_password(scheme: str) -> None:
    url = f"{scheme}://bob:s3cret@127.0.0.1:{CLOSED_PORT}"
    with closing(broker_for(url)) as adapter, pytest.raises(NotDelivered) as raised:
        adapter.check("orders")
    assert "s3cret" not in str(raised.value)


def test_refused_url_is_an_error(tmp_path: Path) -> None:
    assert "amqps://" in find_error(f"amqp://127.0.0.1:{CLOSED_PORT}?cafile={tmp_path}")


def test_webhook_is_reported_as_not_checked() -> None:
    (row,) = check_target("orders", f"http://127.0.0.1:{CLOSED_PORT}/", "topic")
    assert row.verdict is Severity.NOTE
