"""The RabbitMQ adapter. The client library accepts only one host, so the adapter handles failover."""

import asyncio
import math
import re
from collections import deque
from collections.abc import Sequence
from typing import Any, Final

from raftcoord.databases.error_descriptions import mark_quoted
from raftcoord.errors import ConfigError
from raftcoord.outbox.interface import NotDelivered, TargetBusy
from raftcoord.outbox.messages import OutboxMessage
from raftcoord.outbox.targets import common
from raftcoord.outbox.targets.urls import HOW_TO_ACCEPT_RISK, BrokerUrl

_OPTIONS: Final = (
    "exchange",
    "routing_key",
    "auth",
    "heartbeat",
    "name",
    "timeout",
    "interleave",
    "happy_eyeballs_delay",
)
_TLS_OPTIONS: Final = ("cafile", "capath", "cadata", "certfile", "keyfile", "no_verify_ssl")
_ROUTING_KEY_BYTES_MAX: Final = 255
_CONFIRM_POLL_S: Final = 1.0
"""Seconds between connection checks while waiting for publisher confirms."""
_RECONNECT_AFTER_NACK_S: Final = 2.0
"""Seconds to wait before reconnecting after RabbitMQ has nacked a message."""
_QUEUE_CHECK_INTERVAL_S: Final = 600.0
"""Seconds between checks of a queue on one connection. RabbitMQ logs two channel errors for each."""
_INVALID_ARGUMENTS: Final = {"x-expires": -1}
"""RabbitMQ refuses to create a queue with these arguments."""
_TOO_LARGE_PATTERN: Final = re.compile(r"is larger than (?:configured )?max size ([0-9]+)")


class RabbitMqExchange(common.AsyncAdapter):
    """Publishes persistent messages to RabbitMQ, with publisher confirms.

    The URL is amqp://USER:PASSWORD@HOST:PORT[,HOST:PORT...]/VHOST, or amqps://. ``?routing_key=KEY`` defaults to the
    topic. Without ``?exchange=NAME``, messages go to the queue named by the routing key. Raises ConfigError.
    """

    _broker = "RabbitMQ"

    def __init__(self, url: str) -> None:
        try:
            import aio_pika
            import aiormq
        except ImportError:
            raise common.missing_client_error(self._broker, "aio-pika") from None
        self._pika: Any = aio_pika
        self._errors: Any = aiormq.exceptions
        self._url = BrokerUrl(url, self._broker, path_has_at=True)
        if self._url.scheme != "amqps":
            self._url.refuse_tls_options(_TLS_OPTIONS, "begin the URL with amqps://")
        self._url.drop_unknown_options(_OPTIONS + _TLS_OPTIONS)
        self._url.options.setdefault("heartbeat", str(common.HEARTBEAT_S))
        if not self._url.options["heartbeat"].isdecimal():  # the client would turn heartbeats off
            self._url.warn("heartbeat", "the value must be a whole number of seconds")
            self._url.options["heartbeat"] = str(common.HEARTBEAT_S)
        self._exchange_name = self._url.options.pop("exchange", "")
        self._routing_key = self._url.options.pop("routing_key", "")
        if len(self._routing_key.encode()) > _ROUTING_KEY_BYTES_MAX:
            raise ConfigError(f"the routing_key for RabbitMQ is too long: use at most {_ROUTING_KEY_BYTES_MAX} bytes")
        self._hosts = deque(self._url.hosts)
        self._connection: Any = None
        self._exchange: Any = None
        self._unconfirmed: dict[str, asyncio.Task[NotDelivered | None]] = {}
        """Unconfirmed publishes, keyed by message id.

        RabbitMQ still stores a blocked publish once its resource alarm clears. To avoid a duplicate, a retry waits for
        the original publish.
        """
        self._renew_at = math.inf
        self._next_queue_checks: dict[str, float] = {}
        """The loop's time at which each queue must be checked again."""
        self._body_bytes_max = math.inf
        """The server's max_message_size, which it reports only in an error."""
        super().__init__()

    async def _connect(self) -> Any:
        async with self._connecting:
            if asyncio.get_running_loop().time() >= self._renew_at and all(
                task.done() for task in self._unconfirmed.values()
            ):
                self._disconnect()
            if self._exchange is None or self._connection.is_closed or self._exchange.channel.is_closed:
                self._disconnect()
                self._connection = await self._open_connection()
                self._exchange = await self._open_channel_and_get_exchange()
            return self._exchange

    async def _open_channel_and_get_exchange(self) -> Any:
        channel = await self._connection.channel(publisher_confirms=True, on_return_raises=True)
        return await channel.get_exchange(self._exchange_name) if self._exchange_name else channel.default_exchange

    async def _open_connection(self) -> Any:
        errors = []
        timeout_s = common.CONNECT_TIMEOUT_S if len(self._hosts) > 1 else common.ANSWER_S
        for host in list(self._hosts):
            self._hosts.rotate(-1)  # the next connection tries this host last
            try:
                return await self._pika.connect(self._url.for_host(host), timeout=timeout_s)
            except Exception as error:  # the client's exceptions have no common base class
                errors.append(f"{host}: {common.format_error(error)}")
        why = "; ".join(sorted(errors))
        raise mark_quoted(NotDelivered(f"there is no connection to RabbitMQ: {why}"), why)

    async def _check(self, topic: str) -> None:
        await self._connect()
        await self._check_queue(self._routing_key or topic)

    async def _check_queue(self, name: str) -> None:
        """Raise NotDelivered if the queue is missing, and TargetBusy if it is transient or cannot be checked.

        AMQP cannot read a queue's properties. But RabbitMQ compares a declaration with the queue: first ``durable``,
        then ``auto_delete``, then the arguments. Two transient declarations that differ only in ``auto_delete``
        therefore get the same refusal, unless the queue is transient.
        """
        now = asyncio.get_running_loop().time()
        if self._exchange_name:
            self.unchecked = "the right to publish, and the queues behind the exchange"
        if self._exchange_name or not self._url.check_durability or now < self._next_queue_checks.get(name, now):
            return
        passive = await self._declare_queue(name, passive=True)
        if isinstance(passive, self._errors.ChannelNotFoundEntity):
            raise NotDelivered(f"RabbitMQ has no queue {name!r}: declare it")
        first = await self._declare_queue(name, auto_delete=False, arguments=_INVALID_ARGUMENTS)
        if isinstance(first, self._errors.ChannelAccessRefused):
            raise TargetBusy(
                f"the relay cannot check that the RabbitMQ queue {name!r} is durable. Give the relay's user the "
                f"configure permission for it. To send without the check, {HOW_TO_ACCEPT_RISK}"
            )
        second = await self._declare_queue(name, auto_delete=True, arguments=_INVALID_ARGUMENTS)
        is_exclusive = isinstance(passive, self._errors.ChannelLockedResource)
        if is_exclusive or str(first) != str(second):
            raise TargetBusy(
                f"RabbitMQ can lose acknowledged messages (the queue {name!r} is not durable). Deleting a queue "
                "deletes its messages, so first let its consumers finish. Then declare it again as a quorum queue. On "
                f"a laptop, {HOW_TO_ACCEPT_RISK} to accept the risk"
            )
        self._next_queue_checks[name] = now + _QUEUE_CHECK_INTERVAL_S

    async def _declare_queue(self, name: str, **options: Any) -> Exception | None:
        """Return RabbitMQ's refusal, or None. A refusal closes its channel, so each declaration gets a new one."""
        channel = await self._connection.channel(publisher_confirms=False)
        try:
            await channel.declare_queue(name, **options)
        except self._errors.ChannelClosed as refusal:
            return refusal  # type: ignore[no-any-return]
        await channel.close()
        return None

    async def _publish(self, messages: Sequence[OutboxMessage], results: common.Results) -> None:
        exchange = await self._connect()
        connection, unconfirmed = self._connection.transport.connection, self._unconfirmed
        await _check_unblocked(connection)
        await self._check_queue(self._routing_key or messages[0].topic)
        positions = {}
        for position, message in enumerate(messages):
            if message.id not in unconfirmed:
                unconfirmed[message.id] = asyncio.create_task(self._publish_and_confirm(exchange, message))
            positions[unconfirmed[message.id]] = position
        while positions:
            done, waiting = await asyncio.wait(positions, timeout=_CONFIRM_POLL_S)
            for task in done:
                position = positions.pop(task)
                unconfirmed.pop(messages[position].id, None)
                if not task.cancelled():
                    results[position] = task.result()
            if exchange.channel.is_closed:
                return
            if waiting:
                await _check_unblocked(connection)

    async def _publish_and_confirm(self, exchange: Any, message: OutboxMessage) -> NotDelivered | None:
        routing_key = self._routing_key or message.topic
        amqp_message = self._pika.Message(
            message.body.encode(),
            message_id=message.id,
            headers={"key": message.key},
            content_type="application/json",
            delivery_mode=self._pika.DeliveryMode.PERSISTENT,
        )
        separate = None
        try:
            if len(amqp_message.body) > self._body_bytes_max:  # RabbitMQ would close the channel of the other messages
                exchange = separate = await self._open_channel_and_get_exchange()
            await exchange.publish(amqp_message, routing_key=routing_key, mandatory=True)
        except self._pika.exceptions.PublishError:
            self._next_queue_checks.pop(routing_key, None)
            if self._exchange_name:
                missing = f"binding from exchange {self._exchange_name!r} to a queue for {routing_key!r}"
            else:
                missing = f"queue {routing_key!r}: declare it"
            return NotDelivered(f"RabbitMQ has no {missing}")
        except self._pika.exceptions.DeliveryError:
            # A channel opened just after a quorum queue's leader failed can be refused even after the election.
            self._renew_at = min(self._renew_at, asyncio.get_running_loop().time() + _RECONNECT_AFTER_NACK_S)
            return NotDelivered("RabbitMQ refused the message, usually because a queue is full or has no leader")
        except Exception as error:
            if found := _TOO_LARGE_PATTERN.search(str(error)):
                self._body_bytes_max = int(found[1])
            return self._to_delivery_error(error)
        finally:
            if separate is not None:
                self._close_in_background(separate.channel.close())
        return None

    def _disconnect(self) -> None:
        for task in self._unconfirmed.values():
            task.cancel()
        if self._connection is not None:
            self._close_in_background(self._connection.close())
        self._connection, self._exchange, self._unconfirmed = None, None, {}
        self._next_queue_checks.clear()
        self._renew_at = math.inf


async def _check_unblocked(connection: Any) -> None:
    """Raise NotDelivered if RabbitMQ has blocked the connection.

    The client has no flag for this state, so the check tests whether ``ready()`` would wait.
    """
    try:
        async with asyncio.timeout(0):
            await connection.ready()
    except TimeoutError:
        if connection.is_closed:
            raise NotDelivered("the connection to RabbitMQ was lost") from None
        raise NotDelivered(
            "RabbitMQ blocks publishers because of a memory or disk alarm: see `rabbitmq-diagnostics alarms`"
        ) from None
