"""Real Redis and Valkey servers, and participants that use them."""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from zlib import crc32

import pytest
import redis

from raftcoord.participants.redis import RedisParticipant, VoteNo
from raftcoord.types import TxId, Vote
from tests.outbox.brokers import Redis

URL = "RAFTCOORD_TEST_REDIS"


class Server(Redis):
    """A durable server. ``client`` of the base class is a package name, so its connection is ``db``."""

    def __init__(self, directory: Path, program: str, *arguments: str) -> None:
        super().__init__(directory, "")
        self.program, self.arguments = program, arguments
        self.db: Any = redis.Redis.from_url(self.url)

    def command(self) -> tuple[list[str], dict[str, str]]:
        (_, *options), environment = super().command()
        return [self.program, *options], environment


@contextmanager
def running(directory: Path, *arguments: str, program: str = "redis-server") -> Iterator[Server]:
    if not shutil.which(program):
        pytest.skip(f"NOT TESTED: {program} is missing. RAFTCOORD_INSTALL_SERVERS=1 scripts/test installs it")
    server = Server(directory, program, *arguments)
    with closing(server.db):
        try:
            server.start()
            yield server
        finally:
            server.kill()


@contextmanager
def configured(server: Server, name: str, value: str) -> Iterator[None]:
    before = server.db.config_get(name)[name]
    server.db.config_set(name, value)
    try:
        yield
    finally:
        server.db.config_set(name, before)


class Scripted(RedisParticipant):
    """Calls ``function`` with ``redis`` in every phase."""

    function: Callable[[Any], Any] = staticmethod(lambda redis: None)

    def vote(self, function: Callable[[Any], Any], txid: TxId | None = None) -> Vote:
        self.function = function
        return self.prepare(txid or TxId.new(), None)

    def reserve(self, redis: Any, payload: Any) -> None:
        self.function(redis)

    confirm = cancel = reserve


class Seats(RedisParticipant):
    def reserve(self, redis: Any, seat: Any) -> dict[str, int]:
        if not isinstance(seat, str) or redis.sismember(f"{self._name}:held", seat):
            raise VoteNo("no such seat")
        held = redis.scard(f"{self._name}:held")
        redis.sadd(f"{self._name}:held", seat)
        return {"held": held}

    def confirm(self, redis: Any, seat: str) -> None:
        redis.rpush(f"{self._name}:sold", seat)

    def cancel(self, redis: Any, seat: str) -> None:
        redis.srem(f"{self._name}:held", seat)


def seats_in(directory: Path) -> Seats:
    return Seats(f"seats{crc32(bytes(directory))}", os.environ[URL])
