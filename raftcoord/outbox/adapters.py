"""Targets of the outbox by their URLs: webhooks and Redis here, message brokers in brokers.py."""

from __future__ import annotations

import logging
from typing import Any, Final
from urllib.parse import parse_qsl, quote, urlsplit

from raftcoord.config import Config
from raftcoord.errors import ConfigError
from raftcoord.outbox.brokers import KafkaTopic, NatsSubject, RabbitMqExchange
from raftcoord.outbox.messages import OutboxMessage
from raftcoord.outbox.relay import Adapter, NotDelivered
from raftcoord.participants.http.service import ServiceFailed, ServiceLate, trusted

log: Final = logging.getLogger("raftcoord.outbox")

TIMEOUT_S: Final = 60.0
"""How long a webhook has for one message by default (s)."""
_REDIS_TIMEOUT_S: Final = 10.0


class Webhook:
    """Sends each message as a POST to ``url``. An answer with status 2xx accepts the message.

    ``secret`` signs the requests like those to HTTP participants, unless it is b"". ``timeout``: how long the receiver
    has for one message (s). ``allow_remote``: the setting in cluster.yaml. Raises ConfigError if other programs could
    read the messages or answer for the receiver.
    """

    def __init__(
        self, url: str, secret: bytes = b"", *, allow_remote: bool = False, timeout: float = TIMEOUT_S
    ) -> None:
        self._service = trusted(url, secret, allow_remote=allow_remote, has_query=True)
        self._timeout_s = timeout

    def send(self, message: OutboxMessage) -> None:
        """See Adapter."""
        headers = {
            "Content-Type": "application/json",
            "Idempotency-Key": message.id,
            "Raftcoord-Topic": message.topic,
            "Raftcoord-Key": quote(message.key),
        }
        try:
            self._service.post(message.body.encode(), headers, self._timeout_s)
        except ServiceLate as error:  # it may still be working on the message, so wait as long again
            raise NotDelivered(str(error), pause_s=self._timeout_s) from None
        except ServiceFailed as error:
            raise NotDelivered(str(error)) from None

    def close(self) -> None:
        """See Adapter."""
        self._service.close()


class RedisStream:
    """Appends each message to the stream with the name of its topic, as an entry with the fields id, key and body.

    ``url``: redis://HOST:PORT/DATABASE, or rediss:// with TLS. Raises ConfigError.
    """

    def __init__(self, url: str) -> None:
        try:
            import redis
        except ImportError:
            raise ConfigError("the client of Redis is not installed: pip install redis") from None
        self._error: Any = redis.RedisError
        options = {"socket_timeout": _REDIS_TIMEOUT_S, "socket_connect_timeout": _REDIS_TIMEOUT_S}
        try:
            parts = urlsplit(url)
            if parts.scheme == "rediss" and ("ssl_cert_reqs", "none") not in parse_qsl(parts.query):
                options["ssl_check_hostname"] = True  # redis-py 5 accepts a certificate for any host by default
            self._client: Any = redis.Redis.from_url(url, **options)
            pool = self._client.connection_pool
            pool.connection_class(**pool.connection_kwargs)  # checks the options, and does not connect
        except TypeError as error:
            raise ConfigError(f"the URL of Redis has an unknown option ({error}): remove or correct it") from None
        except ValueError:
            raise ConfigError("the URL of Redis cannot be used: write redis://HOST:PORT/DATABASE") from None
        path = parts.path.strip("/")
        if path and not path.isdecimal():
            log.warning(
                "the path in the URL of Redis is ignored, because it is not the number of a database. Messages go to "
                "the stream with the name of their topic"
            )

    def send(self, message: OutboxMessage) -> None:
        """See Adapter."""
        try:
            self._client.xadd(message.topic, {"id": message.id, "key": message.key, "body": message.body})
        except (self._error, ValueError) as error:  # ValueError: redis-py 5, if ``close`` interrupts the call
            raise NotDelivered(f"Redis has not accepted it: {error}") from None

    def close(self) -> None:
        """See Adapter."""
        self._client.close()


def adapter_for(url: str, secret: bytes, config: Config, timeout: float = TIMEOUT_S) -> Adapter:
    """The adapter for ``url``. ``timeout``: how long a webhook has for one message (s).

    Raises ConfigError. The message does not contain the URL, which can contain a password.
    """
    scheme = url.partition("://")[0]
    if scheme in ("http", "https"):
        return Webhook(url, secret, allow_remote=config.allow_remote, timeout=timeout)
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
        "rediss://, and this one does not. For another target, write an adapter in Python: "
        "`python -m pydoc raftcoord.outbox.OutboxRelay` shows how"
    )
