"""Credentials and options of real brokers, and the causes that the adapters report."""

import asyncio
import base64
import json
import random
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import nkeys
import pytest

from raftcoord.outbox import NotDelivered
from raftcoord.outbox.adapters import broker_for
from raftcoord.processes.ports import find_free_ports
from raftcoord.tls.authority import Authority
from raftcoord.tls.principals import Principal
from tests.outbox.brokers import Kafka, Nats, RabbitMq, Redis, Start
from tests.outbox.targets import message
from tests.support.until import until

pytestmark = pytest.mark.nightly


def refused(url: str, why: str) -> None:
    with closing(broker_for(url)) as adapter, pytest.raises(NotDelivered, match=why):
        adapter.send(message())


def test_nats_rejects_only_oversized_messages(start: Start) -> None:
    broker = start(Nats)
    with closing(broker_for(broker.url)) as adapter:
        longest = (1 << 20) - 77
        errors = adapter.send_many([message("a", "1" * (longest + 1)), message("b", "1" * longest), message("c")])
        assert ("max_payload" in str(errors[0]), *errors[1:]) == (True, None, None)
        asyncio.run(broker._with_stream(lambda stream: stream.update_stream(name="orders", max_msg_size=500)))
        errors = adapter.send_many([message("a", "1" * 600), message("b")])
        assert ("exceeds maximum" in str(errors[0]), errors[1]) == (True, None)


def test_nats_supports_mutual_tls(start: Start, tmp_path: Path) -> None:
    authority = Authority.init(tmp_path / "certs", "test")
    for node, host, why in (("n1", "127.0.0.1", "no JetStream stream"), ("n2", "other.example", "not valid for")):
        pem = authority.issue(Principal.parse(f"node:{node}"), hosts=[host])
        broker = start(Nats, "--tlsverify", "--tlscert", pem, "--tlskey", pem, "--tlscacert", pem, has_topic=False)
        refused(f"tls://127.0.0.1:{broker.port}?cafile={pem}&certfile={pem}&keyfile={pem}", why)


def key_pair(prefix: int) -> Any:
    return nkeys.from_seed(nkeys.encode_seed(random.randbytes(32), prefix))


def token(issuer: Any, subject: Any, **claims: Any) -> str:
    """Build a NATS JWT."""

    def encoded(data: bytes) -> bytes:
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    body = {"iss": issuer.public_key.decode(), "sub": subject.public_key.decode(), "nats": {**claims, "version": 2}}
    signed = b".".join(encoded(json.dumps(each).encode()) for each in ({"typ": "JWT", "alg": "ed25519-nkey"}, body))
    return (signed + b"." + encoded(issuer.sign(signed))).decode()


@pytest.mark.parametrize("option", ["creds", "nkey"])
def test_nats_logs_in_with_credentials_file(option: str, start: Start, tmp_path: Path) -> None:
    operator, user = key_pair(nkeys.PREFIX_BYTE_OPERATOR), key_pair(nkeys.PREFIX_BYTE_USER)
    config: Any = {"authorization": {"users": [{"nkey": user.public_key.decode()}]}}
    content = user.seed.decode()
    if option == "creds":
        system, shop = accounts = [key_pair(nkeys.PREFIX_BYTE_ACCOUNT) for _ in range(2)]
        limits = dict.fromkeys(("subs", "data", "payload", "conn"), -1)
        config = {
            "operator": token(operator, operator, type="operator"),
            "system_account": system.public_key.decode(),
            "resolver": "MEMORY",
            "resolver_preload": {
                each.public_key.decode(): token(operator, each, type="account", limits=limits) for each in accounts
            },
        }
        parts = {"NATS USER JWT": token(shop, user, type="user", **limits), "USER NKEY SEED": content}
        content = "".join(f"-----BEGIN {name}-----\n{text}\n------END {name}------\n" for name, text in parts.items())
    (tmp_path / "conf").write_text(json.dumps(config, indent=1))
    (tmp_path / "login").write_text(content)
    broker = start(Nats, "-c", tmp_path / "conf", has_topic=False)
    refused(broker.url, "uthorization")
    refused(f"{broker.url}?{option}={tmp_path}/login", "no JetStream stream|JetStream not enabled")


@pytest.mark.parametrize(
    ("url", "why"),
    [
        ("amqps://{}?cafile={}", "not valid for"),
        ("kafka://{}?security.protocol=SSL&delivery.timeout.ms=3000&ssl.ca.location={}", "certificate verify failed"),
    ],
)
def test_certificate_for_another_host_is_refused(url: str, why: str, start: Start, tmp_path: Path) -> None:
    """The handshake fails before the protocol matters, so Redis serves as the TLS server."""
    pem = Authority.init(tmp_path / "certs", "test").issue(Principal.parse("node:n1"), hosts=["other.example"])
    (port,) = find_free_ports(1)
    start(Redis, "--tls-port", port, "--tls-cert-file", pem, "--tls-key-file", pem, "--tls-auth-clients", "no")
    refused(url.format(f"127.0.0.1:{port}", pem), why)


def test_rabbitmq_alarm_causes_no_duplicates(start: Start) -> None:
    async def bind(channel: Any) -> None:
        await (await channel.get_queue("orders")).bind("amq.topic", "orders.*")

    broker, first, second = start(RabbitMq), message(), message()
    asyncio.run(broker._with_channel(bind))
    with closing(broker_for(f"{broker.url}?exchange=amq.topic&routing_key=orders.created&heartbeat=2")) as adapter:
        adapter.send(first)
        broker.control("set_vm_memory_high_watermark", "0")
        for _ in range(12):  # for longer than the client waits for a heartbeat
            with pytest.raises(NotDelivered, match="memory or disk alarm"):
                adapter.send(second)
            time.sleep(1)
        broker.control("set_vm_memory_high_watermark", "0.9")
        until(lambda: adapter.send(second) is None)
    assert [each.id for each in broker.messages()] == [first.id, second.id]


def test_rabbitmq_isolates_oversized_message_on_retry(start: Start) -> None:
    broker = start(RabbitMq, prepare=lambda made: (made.directory / "none.conf").write_text("max_message_size=5000\n"))
    large = message("large", "1" * 600_000)
    with closing(broker_for(broker.url)) as adapter:
        adapter.send_many([large, message()])
        for _ in range(10):
            errors = adapter.send_many([message("a"), large, message("b")])
            assert (errors[0], "max size 5000" in str(errors[1]), errors[2]) == (None, True, None)
        broker.control("eval", "application:set_env(rabbit, max_message_size, 1000000).")
        adapter.send(large)


def test_rabbitmq_reconnects_after_nack(start: Start) -> None:
    """A failover can leave a channel that refuses everything. To the client, a full queue looks the same."""

    async def declare(channel: Any) -> None:
        await channel.declare_queue("full", durable=True, arguments={"x-max-length": 1, "x-overflow": "reject-publish"})

    def has_reconnected() -> bool:
        assert "refused the message" in str(adapter.send_many([message()])[0])
        return sum(each.read_text().count("provided name: relay") for each in broker.directory.glob("*.log")) > 1

    broker = start(RabbitMq)
    asyncio.run(broker._with_channel(declare))
    with closing(broker_for(f"{broker.url}?routing_key=full&name=relay")) as adapter:
        assert [error is None for error in adapter.send_many([message("a"), message("b")])] == [True, False]
        until(has_reconnected, seconds=20)


def test_kafka_handles_missing_topic_and_large_batch(start: Start) -> None:
    broker = start(Kafka, "--override", "message.max.bytes=5000")
    broker.topic = "later"
    with closing(
        broker_for(broker.url.replace("#", "?delivery.timeout.ms=5000&linger.ms=20&partitioner=murmur2_random#"))
    ) as adapter:
        with pytest.raises(NotDelivered, match="there is no topic 'later': create it"):
            adapter.send(message())
        broker.make_topic()
        until(lambda: adapter.send(message()) is None)
        errors = adapter.send_many([message(str(n), "1" * (1_000 if n else 6_000)) for n in range(30)])
    assert [n for n, error in enumerate(errors) if error] == [0]
    assert len(broker.messages()) == 30


def test_redis_password_allows_special_characters(start: Start) -> None:
    broker = start(Redis, "--user", "bob", "on", ">a+b/c", "~orders", "+xadd", "+config|get")
    with closing(broker_for(broker.url.replace("//", "//bob:a+b%2Fc@"))) as adapter:
        assert adapter.send_many([message("a"), message("b")]) == [None, None]
    refused(broker.url.replace("//", "//bob:wrong@"), "invalid username-password")
