"""Selects the adapter for a target URL."""

from collections.abc import Mapping

from raftcoord.config import Config
from raftcoord.errors import ConfigError
from raftcoord.outbox.interface import Adapter
from raftcoord.outbox.targets.common import BrokerAdapter
from raftcoord.outbox.targets.kafka import KafkaTopic
from raftcoord.outbox.targets.nats import NatsSubject
from raftcoord.outbox.targets.rabbitmq import RabbitMqExchange
from raftcoord.outbox.targets.redis import RedisStream
from raftcoord.outbox.targets.webhook import TIMEOUT_S, Webhook

__all__ = [
    "TIMEOUT_S",
    "KafkaTopic",
    "NatsSubject",
    "RabbitMqExchange",
    "RedisStream",
    "Webhook",
    "adapter_for",
    "broker_for",
    "is_webhook",
]


def is_webhook(url: str) -> bool:
    return url.startswith(("http://", "https://"))


def adapter_for(
    url: str, secret: bytes, config: Config, timeout: float = TIMEOUT_S, headers: Mapping[str, str] | None = None
) -> Adapter:
    """Return the adapter for ``url``. The other arguments apply to webhooks; see Webhook.

    Raises ConfigError. The message does not contain the URL, which can contain a password.
    """
    if is_webhook(url):
        return Webhook(url, secret, allow_remote=config.allow_remote, timeout=timeout, headers=headers)
    return broker_for(url)


def broker_for(url: str) -> BrokerAdapter:
    """Return the Redis, Kafka, RabbitMQ or NATS adapter for ``url``. Raises ConfigError for any other scheme."""
    scheme = url.partition("://")[0]
    if scheme in ("redis", "rediss"):
        return RedisStream(url)
    if scheme == "kafka":
        return KafkaTopic(url)
    if scheme in ("amqp", "amqps"):
        return RabbitMqExchange(url)
    if scheme in ("nats", "tls"):
        return NatsSubject(url)
    raise ConfigError(
        "a target must begin with http://, https://, kafka://, amqp://, amqps://, nats://, tls://, redis:// or "
        "rediss://. For another target, write an adapter in Python; see `python -m pydoc raftcoord.outbox.OutboxRelay`"
    )
