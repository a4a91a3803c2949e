"""Message brokers as targets of the outbox: Kafka, RabbitMQ and NATS JetStream.

Each adapter returns when the broker has acknowledged that it stored the message. A message that is sent again has the
same id, so that consumers can drop repeats.
"""

from __future__ import annotations

import abc
import asyncio
import logging
import threading
from concurrent.futures import CancelledError
from typing import Any, Final
from urllib.parse import parse_qsl, quote, unquote, urlencode, urlsplit

from raftcoord.errors import ConfigError
from raftcoord.outbox.event_loop import AdapterLoop
from raftcoord.outbox.messages import OutboxMessage
from raftcoord.outbox.relay import NotDelivered

log: Final = logging.getLogger("raftcoord.outbox.brokers")

ANSWER_S: Final = 30.0
"""How long a broker has to acknowledge a message (s)."""
_CLOSE_S: Final = 1.0
"""How long a broker has to end its connection (s). The clients write their buffers first, and would wait permanently
for a broker that reads nothing.
"""


def _missing(broker: str, package: str) -> ConfigError:
    return ConfigError(f"the client of {broker} is not installed: pip install {package}")


class KafkaTopic:
    """Writes each message to a Kafka topic, under its key, with its id in the header ``id``.

    ``url``: kafka://HOST:PORT[,HOST:PORT...]/TOPIC. Without TOPIC it is the topic of the message. Parameters after a
    ``?`` are settings of librdkafka, such as ``security.protocol=SASL_SSL``. Raises ConfigError.
    """

    def __init__(self, url: str) -> None:
        try:
            import confluent_kafka
        except ImportError:
            raise _missing("Kafka", "confluent-kafka") from None
        self._kafka: Any = confluent_kafka
        parts = urlsplit(url)
        user, _, servers = parts.netloc.rpartition("@")
        self._topic = unquote(parts.path.strip("/"))
        self._settings: dict[str, Any] = {
            "bootstrap.servers": servers,
            "client.id": "raftcoord",
            "linger.ms": 0,
            "delivery.timeout.ms": round(ANSWER_S * 1000),
            "log_level": 2,  # the errors of messages have the reason
            **dict(parse_qsl(parts.query)),
            "enable.idempotence": True,  # which includes acks=all, and keeps the order when the client sends again
            "error_cb": self._on_error,
        }
        if user:
            name, _, password = user.partition(":")
            self._settings |= {"sasl.username": unquote(name), "sasl.password": unquote(password)}
            if "sasl.mechanism" not in self._settings:  # both names are valid
                self._settings.setdefault("sasl.mechanisms", "PLAIN")
            self._settings.setdefault("security.protocol", "SASL_SSL")
        self._trouble = ""
        """The last error of the connection."""
        self._producer = self._new_producer()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._serve, name="raftcoord kafka", daemon=True)
        self._thread.start()

    def _new_producer(self) -> Any:
        try:
            return self._kafka.Producer(self._settings, logger=log)
        except (self._kafka.KafkaException, ValueError) as error:
            raise ConfigError(f"the URL of Kafka cannot be used: {_kafka_text(error)}") from None

    def _on_error(self, error: Any) -> None:
        self._trouble = error.str()

    def _serve(self) -> None:
        """Call the callbacks of the producer. Replace it after a fatal error, because it accepts nothing more."""
        while not self._stopping.is_set():
            producer = self._producer
            try:
                producer.poll(0.1)
            except self._kafka.KafkaException as error:
                self._trouble = _kafka_text(error)
                self._producer = self._new_producer()
                producer.purge()
                producer.flush(1)  # ends the sends that wait for it

    def send(self, message: OutboxMessage) -> None:
        """See Adapter."""
        ended = threading.Event()
        errors: list[Any] = []

        def delivered(error: Any, _: object) -> None:
            errors.append(error)
            ended.set()

        try:
            self._producer.produce(
                self._topic or message.topic,
                message.body.encode(),
                message.key.encode(),
                headers={"id": message.id.encode()},
                on_delivery=delivered,
            )
        except (self._kafka.KafkaException, BufferError) as error:
            raise NotDelivered(f"Kafka has not accepted it: {_kafka_text(error)}") from None
        while not ended.wait(0.1):  # the client gives up by itself after ``delivery.timeout.ms``
            if self._stopping.is_set():
                raise NotDelivered("the relay stops")
        if errors[0] is not None:
            cause = f" ({self._trouble})" if self._trouble else ""
            raise NotDelivered(f"Kafka has not accepted it: {errors[0].str()}{cause}")
        self._trouble = ""

    def close(self) -> None:
        """See Adapter."""
        self._stopping.set()
        self._thread.join()
        self._producer.purge()  # otherwise the client could still send them, after the messages of the next relay
        self._producer.flush(_CLOSE_S)


def _kafka_text(error: BaseException) -> str:
    """The reason in an error of the client, whose text is otherwise a representation of an object."""
    found = error.args[0] if error.args else error
    return str(found.str()) if hasattr(found, "str") else str(found)


class _AsyncAdapter(abc.ABC):
    """An adapter over an asynchronous client, whose event loop runs in a thread."""

    _broker: str

    def __init__(self) -> None:
        self._loop = AdapterLoop()
        self._connecting = asyncio.Lock()

    def send(self, message: OutboxMessage) -> None:
        """See Adapter."""
        try:
            self._loop.run(self._send(message))
        except CancelledError:
            raise NotDelivered("the relay stops") from None

    async def _send(self, message: OutboxMessage) -> None:
        try:
            async with asyncio.timeout(ANSWER_S):
                await self._publish(message)
        except NotDelivered:
            raise
        except TimeoutError:
            raise NotDelivered(f"{self._broker} has not acknowledged it within {ANSWER_S:g} s") from None
        except Exception as error:  # the clients have no common error
            raise NotDelivered(f"{self._broker} has not accepted it: {str(error) or type(error).__name__}") from None

    @abc.abstractmethod
    async def _publish(self, message: OutboxMessage) -> None:
        """Return when the broker has stored the message."""

    @abc.abstractmethod
    async def _disconnect(self) -> None:
        """Close the connection, if there is one."""

    async def _shut(self) -> None:
        """Close the connection.

        The clients may not end when they are cancelled, so this uses no ``asyncio.timeout``.
        """
        ending = asyncio.ensure_future(self._disconnect())
        await asyncio.wait({ending}, timeout=_CLOSE_S)
        if ending.done():
            await ending

    def close(self) -> None:
        """See Adapter."""
        try:
            self._loop.cancel_calls()
            self._loop.run(self._shut())
        finally:
            self._loop.stop()


class RabbitMqExchange(_AsyncAdapter):
    """Publishes each message to RabbitMQ as a persistent one, with its topic as the routing key and a
    publisher confirm.

    ``url``: amqp://USER:PASSWORD@HOST:PORT/VHOST, or amqps://. Without ``?exchange=NAME`` the messages of a topic go to
    the queue with its name. Raises ConfigError.
    """

    _broker = "RabbitMQ"

    def __init__(self, url: str) -> None:
        try:
            import aio_pika
        except ImportError:
            raise _missing(self._broker, "aio-pika") from None
        self._pika: Any = aio_pika
        parts = urlsplit(url)
        parameters = dict(parse_qsl(parts.query))
        self._exchange_name = parameters.pop("exchange", "")
        self._url = parts._replace(query=urlencode(parameters)).geturl()
        self._connection: Any = None
        self._exchange: Any = None
        super().__init__()

    async def _connect(self) -> Any:
        async with self._connecting:
            if self._exchange is None or self._connection.is_closed or self._exchange.channel.is_closed:
                await self._disconnect()
                self._connection = await self._pika.connect(self._url, timeout=ANSWER_S)
                channel = await self._connection.channel(publisher_confirms=True, on_return_raises=True)
                name = self._exchange_name
                self._exchange = await channel.get_exchange(name) if name else channel.default_exchange
            return self._exchange

    async def _publish(self, message: OutboxMessage) -> None:
        exchange = await self._connect()
        made = self._pika.Message(
            message.body.encode(),
            message_id=message.id,
            headers={"key": message.key},
            content_type="application/json",
            delivery_mode=self._pika.DeliveryMode.PERSISTENT,
        )
        try:
            await exchange.publish(made, routing_key=message.topic, mandatory=True)
        except self._pika.exceptions.PublishError:
            if self._exchange_name:
                missing = f"binding from exchange {self._exchange_name!r} to a queue for {message.topic!r}"
            else:
                missing = f"queue {message.topic!r}: declare it"
            raise NotDelivered(f"RabbitMQ has no {missing}") from None
        except self._pika.exceptions.DeliveryError:
            raise NotDelivered("RabbitMQ has refused it; a full queue is the usual reason") from None

    async def _disconnect(self) -> None:
        self._exchange = None
        if self._connection is not None:
            connection, self._connection = self._connection, None
            await connection.close()


class NatsSubject(_AsyncAdapter):
    """Publishes each message to a JetStream stream, with its id in ``Nats-Msg-Id``: the stream drops repeats
    for a while.

    ``url``: nats://USER:PASSWORD@HOST:PORT/SUBJECT, or tls://. Without SUBJECT it is the topic of the message. Raises
    ConfigError.
    """

    _broker = "NATS"

    def __init__(self, url: str) -> None:
        try:
            import nats
        except ImportError:
            raise _missing(self._broker, "nats-py") from None
        self._nats: Any = nats
        parts = urlsplit(url)
        self._subject = unquote(parts.path.strip("/"))
        if {"*", ">"} & set(self._subject.split(".")) or any(map(str.isspace, self._subject)):
            raise ConfigError(
                f"NATS cannot publish to the subject {self._subject!r}: write one without wildcards and spaces"
            )
        user, _, server = parts.netloc.rpartition("@")
        self._server = parts._replace(netloc=server, path="").geturl()
        name, colon, password = user.partition(":")
        self._login = (
            {"user": unquote(name), "password": unquote(password)} if colon else {"token": unquote(name) or None}
        )
        self._client: Any = None
        self._closed: asyncio.Future[None] | None = None
        """Done when the connection is lost."""
        self._trouble = ""
        """The last error of the connection."""
        super().__init__()

    async def _on_error(self, error: Exception) -> None:
        self._trouble = str(error) or type(error).__name__

    def _lost(self) -> NotDelivered:
        return NotDelivered(f"the connection to NATS was lost: {self._trouble or 'the server closed it'}")

    async def _connect(self) -> tuple[Any, asyncio.Future[None]]:
        async with self._connecting:
            if self._closed is None or self._closed.done():
                closed = asyncio.get_running_loop().create_future()
                self._trouble = ""

                async def on_close() -> None:
                    if not closed.done():
                        closed.set_result(None)

                try:
                    self._client = await self._nats.connect(
                        self._server,
                        allow_reconnect=False,
                        max_reconnect_attempts=1,
                        reconnect_time_wait=0.1,
                        connect_timeout=ANSWER_S,
                        error_cb=self._on_error,
                        closed_cb=on_close,
                        **self._login,
                    )
                except self._nats.errors.NoServersError:
                    raise NotDelivered(f"there is no connection to NATS: {self._trouble}") from None
                self._closed = closed
            return self._client.jetstream(timeout=ANSWER_S), self._closed

    async def _publish(self, message: OutboxMessage) -> None:
        stream, closed = await self._connect()
        headers = {"Nats-Msg-Id": message.id, "Raftcoord-Key": quote(message.key)}
        subject = self._subject or message.topic
        sending = asyncio.ensure_future(stream.publish(subject, message.body.encode(), headers=headers))
        try:
            await asyncio.wait({sending, closed}, return_when=asyncio.FIRST_COMPLETED)
            if not sending.done():
                raise self._lost()
            await sending
        except self._nats.errors.ConnectionClosedError:
            raise self._lost() from None
        except self._nats.js.errors.NoStreamResponseError:
            raise NotDelivered(f"no JetStream stream stores the subject {subject!r}: add one") from None
        finally:
            sending.cancel()

    async def _disconnect(self) -> None:
        if self._client is not None:
            await self._client.close()
