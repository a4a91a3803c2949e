"""Real message brokers for tests, each on its own port of 127.0.0.1 and with its own directory.

They can be killed and started again. ``messages`` reads everything that a broker has stored for a topic, in its order.
"""

import asyncio
import os
import shutil
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from raftcoord.processes.ports import find_free_ports
from tests.support.until import until

KAFKA_LIBS: Final = Path(os.environ.get("RAFTCOORD_KAFKA_LIBS", Path.home() / ".cache/raftcoord/kafka"))
"""The jars of Kafka. ``scripts/nightly brokers`` puts them there."""


class Stored(NamedTuple):
    """A message as a consumer gets it."""

    id: str
    key: str
    body: str


class Broker:
    """A broker process. ``topic`` is created when it starts."""

    name: str
    client: str
    """The client library's package name."""
    port: int
    arguments: tuple[str, ...] = ()
    """Extra command-line arguments for the broker."""
    has_topic = True

    def __init__(self, directory: Path, topic: str) -> None:
        self.directory = directory
        self.topic = topic
        directory.mkdir(parents=True, exist_ok=True)
        self._process: subprocess.Popen[bytes] | None = None

    @classmethod
    def missing(cls) -> str:
        """Return a description of the missing dependency, or ""."""
        return "" if find_spec(cls.client) else f"the Python package {cls.client}"

    @property
    def url(self) -> str:
        raise NotImplementedError

    def command(self) -> tuple[list[str], dict[str, str]]:
        """Return the command and environment that start the broker."""
        raise NotImplementedError

    def make_topic(self) -> None:
        """Create the topic. Raises an error while the server does not answer."""
        raise NotImplementedError

    def messages(self) -> list[Stored]:
        raise NotImplementedError

    def start(self) -> None:
        """Start the broker, and wait until its topic exists."""
        command, environment = self.command()
        with (self.directory / "log").open("ab") as log:
            self._process = subprocess.Popen(
                [*command, *self.arguments],
                cwd=self.directory,
                env={**os.environ, **environment},
                stdout=log,
                stderr=log,
                stdin=subprocess.DEVNULL,
                start_new_session=True,
            )
        until(self._answers, f"{self.name} to answer", seconds=90)

    def _answers(self) -> bool:
        assert self._process is not None
        with socket.create_connection(("127.0.0.1", self.port), timeout=5):  # quietly, unlike the clients
            if self.has_topic:
                self.make_topic()
        return True

    def suspend(self) -> None:
        """Suspend the broker. Its connections stay open, but it reads nothing."""
        assert self._process is not None
        os.killpg(self._process.pid, signal.SIGSTOP)

    def kill(self) -> None:
        """Kill the broker's processes."""
        if self._process is not None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
            self._process = None


class Redis(Broker):
    name, client = "Redis", "redis"

    def __init__(self, directory: Path, topic: str) -> None:
        super().__init__(directory, topic)
        (self.port,) = find_free_ports(1)

    @classmethod
    def missing(cls) -> str:
        return super().missing() or ("" if shutil.which("redis-server") else "redis-server")

    @property
    def url(self) -> str:
        return f"redis://127.0.0.1:{self.port}/0"

    def command(self) -> tuple[list[str], dict[str, str]]:
        options = ("--bind 127.0.0.1 --save", "--appendonly yes --appendfsync always --port", str(self.port))
        return ["redis-server", *options[0].split(), "", *options[1].split(), options[2]], {}

    def _connected(self) -> Any:
        import redis

        return closing(redis.Redis.from_url(self.url, decode_responses=True, socket_timeout=5))

    def make_topic(self) -> None:
        with self._connected() as client:
            client.ping()

    def messages(self) -> list[Stored]:
        with self._connected() as client:
            return [Stored(row["id"], row["key"], row["body"]) for _, row in client.xrange(self.topic)]


class Nats(Broker):
    name, client = "NATS", "nats"

    def __init__(self, directory: Path, topic: str) -> None:
        super().__init__(directory, topic)
        (self.port,) = find_free_ports(1)

    @classmethod
    def missing(cls) -> str:
        return super().missing() or ("" if shutil.which("nats-server") else "nats-server")

    @property
    def url(self) -> str:
        return f"nats://127.0.0.1:{self.port}"

    def command(self) -> tuple[list[str], dict[str, str]]:
        return ["nats-server", "-a", "127.0.0.1", "-p", str(self.port), "-js", "-sd", str(self.directory)], {}

    def make_topic(self) -> None:
        async def make(stream: Any) -> None:
            await stream.add_stream(name=self.topic, subjects=[self.topic])

        asyncio.run(self._with_stream(make))

    async def _with_stream(self, work: Any) -> Any:
        import nats

        async def ignore(error: Exception) -> None:
            pass

        client = await nats.connect(self.url, allow_reconnect=False, error_cb=ignore)
        try:
            return await work(client.jetstream())
        finally:
            await client.close()

    def messages(self) -> list[Stored]:
        async def read(stream: Any) -> list[Stored]:
            count = (await stream.stream_info(self.topic)).state.messages
            found: list[Stored] = []
            consumer = await stream.pull_subscribe(self.topic, stream=self.topic)
            while len(found) < count:
                for each in await consumer.fetch(min(500, count - len(found)), timeout=10):
                    key = unquote(each.headers["Raftcoord-Key"])
                    found.append(Stored(each.headers["Nats-Msg-Id"], key, each.data.decode()))
                    await each.ack()
            return found

        return asyncio.run(self._with_stream(read))  # type: ignore[no-any-return]


class RabbitMq(Broker):
    name, client = "RabbitMQ", "aio_pika"

    def __init__(self, directory: Path, topic: str) -> None:
        super().__init__(directory, topic)
        self.port, self._peer_port, self._epmd_port = find_free_ports(3)
        (directory / "plugins").write_text("[].")
        self._helpers: list[subprocess.Popen[bytes]] = []

    @classmethod
    def missing(cls) -> str:
        return super().missing() or (
            "" if Path("/usr/lib/rabbitmq/bin/rabbitmq-server").exists() else "rabbitmq-server"
        )

    @property
    def url(self) -> str:
        return f"amqp://guest:guest@127.0.0.1:{self.port}/"

    def command(self) -> tuple[list[str], dict[str, str]]:
        place = str(self.directory)
        environment = {
            "HOME": place,
            "RABBITMQ_NODENAME": f"rc{self.port}@localhost",
            "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODE_PORT": str(self.port),
            "RABBITMQ_DIST_PORT": str(self._peer_port),
            "RABBITMQ_MNESIA_BASE": f"{place}/data",
            "RABBITMQ_LOG_BASE": place,
            "RABBITMQ_CONFIG_FILE": f"{place}/none",
            "RABBITMQ_ENABLED_PLUGINS_FILE": f"{place}/plugins",
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_PORT": str(self._epmd_port),
        }
        self._environment = {**os.environ, **environment}
        # Otherwise RabbitMQ starts this process as a daemon, which outlives it.
        ports = subprocess.Popen(["epmd", "-port", str(self._epmd_port)], env=self._environment)
        self._helpers.append(ports)
        return ["/usr/lib/rabbitmq/bin/rabbitmq-server"], environment

    def control(self, *words: str) -> None:
        """Run rabbitmqctl."""
        loopback = {"RABBITMQ_CTL_ERL_ARGS": self._environment["RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS"]}
        subprocess.run(
            ["/usr/lib/rabbitmq/bin/rabbitmqctl", *words], env=self._environment | loopback, check=True, timeout=120
        )

    def make_topic(self) -> None:
        async def make(channel: Any) -> None:
            await channel.declare_queue(self.topic, durable=True)

        asyncio.run(self._with_channel(make))

    async def _with_channel(self, work: Any) -> Any:
        import aio_pika

        async with await aio_pika.connect(self.url, timeout=5) as connection:
            return await work(await connection.channel())

    def messages(self) -> list[Stored]:
        """Read the messages without acknowledging them, so that they are requeued when the channel closes."""

        async def read(channel: Any) -> list[Stored]:
            queue = await channel.get_queue(self.topic)
            found = []
            while (each := await queue.get(fail=False)) is not None:
                found.append(Stored(each.message_id, each.headers["key"], each.body.decode()))
            return found

        return asyncio.run(self._with_channel(read))  # type: ignore[no-any-return]

    def kill(self) -> None:
        super().kill()
        while self._helpers:
            self._helpers[-1].kill()
            self._helpers.pop().wait()


class Kafka(Broker):
    name, client = "Kafka", "confluent_kafka"

    def __init__(self, directory: Path, topic: str) -> None:
        super().__init__(directory, topic)
        self.port, controller = find_free_ports(2)
        self._file = directory / "server.properties"
        self._file.write_text(
            "process.roles=broker,controller\nnode.id=1\n"
            f"controller.quorum.voters=1@127.0.0.1:{controller}\n"
            f"listeners=PLAINTEXT://127.0.0.1:{self.port},CONTROLLER://127.0.0.1:{controller}\n"
            f"advertised.listeners=PLAINTEXT://127.0.0.1:{self.port}\n"
            "controller.listener.names=CONTROLLER\n"
            f"log.dirs={directory}/data\n"
            "offsets.topic.replication.factor=1\ntransaction.state.log.replication.factor=1\n"
            "transaction.state.log.min.isr=1\nlog.flush.interval.messages=1\n"
        )
        self._java("kafka.tools.StorageTool", "format", "-t", "MkU3OEVBNTcwNTJENDM2Qg", "-c", str(self._file))

    @classmethod
    def missing(cls) -> str:
        if not shutil.which("java") or not list(KAFKA_LIBS.glob("kafka_2.13-*.jar")):
            return "Kafka"
        return super().missing()

    def _java(self, *words: str) -> None:
        subprocess.run(["java", "-cp", f"{KAFKA_LIBS}/*", *words], cwd=self.directory, check=True, capture_output=True)

    @property
    def url(self) -> str:
        return f"kafka://127.0.0.1:{self.port}/{self.topic}#check_durability=false"  # it has one replica

    def command(self) -> tuple[list[str], dict[str, str]]:
        return ["java", "-Xmx400m", "-cp", f"{KAFKA_LIBS}/*", "kafka.Kafka", str(self._file)], {}

    def make_topic(self) -> None:
        from confluent_kafka.admin import AdminClient, NewTopic

        admin = AdminClient({"bootstrap.servers": f"127.0.0.1:{self.port}"})
        if self.topic not in admin.list_topics(timeout=5).topics:
            admin.create_topics([NewTopic(self.topic, 3, 1)])[self.topic].result(10)

    def messages(self) -> list[Stored]:
        from confluent_kafka import Consumer, TopicPartition

        with closing(
            Consumer({"bootstrap.servers": f"127.0.0.1:{self.port}", "group.id": "test", "enable.auto.commit": False})
        ) as consumer:
            ends = {part: consumer.get_watermark_offsets(TopicPartition(self.topic, part))[1] for part in range(3)}
            consumer.assign([TopicPartition(self.topic, part, 0) for part in ends])
            found: list[Stored] = []
            while len(found) < sum(ends.values()):
                each = consumer.poll(10)
                assert each is not None
                assert each.error() is None, each.error()
                found.append(Stored(dict(each.headers())["id"].decode(), each.key().decode(), each.value().decode()))
            return found


BROKERS: Final = (Kafka, RabbitMq, Nats, Redis)

Start = Callable[..., Any]
"""The type of the ``start`` fixture."""


@contextmanager
def running(kind: type[Broker], directory: Path, topic: str = "orders") -> Iterator[Broker]:
    """Run a broker for the duration of the block."""
    broker = kind(directory, topic)
    broker.start()
    try:
        yield broker
    finally:
        broker.kill()
