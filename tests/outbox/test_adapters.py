"""The adapters of the outbox with a real web server and a real Redis."""

import hmac
import json
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, nullcontext
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from raftcoord.errors import ConfigError
from raftcoord.limits import OutboxBounds
from raftcoord.outbox import OutboxMessage, put
from raftcoord.outbox.adapters import RedisStream, Webhook
from raftcoord.outbox.relay import NotDelivered
from raftcoord.processes.ports import find_free_ports
from raftcoord.tls.authority import Authority
from raftcoord.tls.principals import Principal
from tests.outbox.programs import program
from tests.outbox.targets import Hook, relaying, speaking
from tests.support.until import until

SECRET = b"a secret of some length"
SOON = OutboxBounds(retry_ms_min=10, retry_ms_max=50)
"""Short retry delays, for a target that recovers immediately."""


@pytest.fixture
def url(tmp_path: Path) -> str:
    (tmp_path / "shop.db").touch()
    return f"sqlite:///{tmp_path}/shop.db"


@pytest.fixture
def hook() -> Iterator[Hook]:
    made = Hook()
    yield made
    made.close()


def test_webhook_request_has_signature_and_id(url: str, hook: Hook) -> None:
    with speaking(url), closing(program(url)) as connection, relaying(url, Webhook(hook.url, SECRET)):
        message = put(connection, "orders", "Jürgen 7", {"order": 4711})
        connection.commit()
        until(lambda: hook.got)
    ((path, headers, body),) = hook.got
    assert (path, json.loads(body)) == ("/hooks", {"order": 4711})
    assert headers["Idempotency-Key"] == message
    assert (headers["Raftcoord-Topic"], headers["Raftcoord-Key"]) == ("orders", "J%C3%BCrgen%207")
    signed = f"POST\n/hooks\n{headers['Raftcoord-Time']}\n".encode() + body
    assert headers["Raftcoord-Signature"] == hmac.digest(SECRET, signed, "sha256").hex()


def test_webhook_retries_with_same_id_until_2xx(url: str, hook: Hook, caplog: pytest.LogCaptureFixture) -> None:
    statuses, tried = iter([500, 302, 429, 404]), []

    def answer(headers: dict[str, str], body: bytes) -> int:
        tried.append(headers["Idempotency-Key"])
        return next(statuses, 200)

    hook.answer = answer
    with speaking(url), closing(program(url)) as connection, relaying(url, Webhook(hook.url), bounds=SOON):
        first = put(connection, "orders", "alice", 1)
        second = put(connection, "orders", "alice", 2)
        connection.commit()
        until(lambda: len(hook.got) == 2)
    assert tried == [first] * 5 + [second]
    assert "returned 500 Internal Server Error" in caplog.text
    assert "/hooks" not in caplog.text  # the path of a webhook can be a secret


class Timed(Webhook):
    """Records the start of each attempt."""

    def __init__(self, url: str, timeout: float) -> None:
        super().__init__(url, timeout=timeout)
        self.begun: list[float] = []

    def send(self, message: OutboxMessage) -> None:
        self.begun.append(time.monotonic())
        super().send(message)


def test_webhook_timeout_delays_retry(url: str, hook: Hook) -> None:
    """Otherwise the receiver could process the same message twice concurrently."""
    answers = threading.Event()
    hook.answer = lambda headers, body: 204 if answers.wait(30) else 500
    webhook = Timed(hook.url, timeout=0.2)
    with speaking(url), closing(program(url)) as connection, relaying(url, webhook, bounds=SOON):
        put(connection, "orders", "alice", 1)
        connection.commit()
        until(lambda: len(webhook.begun) >= 3)
        answers.set()
        until(lambda: not connection.execute("SELECT count(*) FROM rc_outbox").fetchone()[0])
    assert all(later - earlier >= 0.4 for earlier, later in pairwise(webhook.begun))


def test_webhook_query_is_sent_but_not_logged(url: str, hook: Hook, caplog: pytest.LogCaptureFixture) -> None:
    answers = iter([500])
    hook.answer = lambda headers, body: next(answers, 204)
    target = f"{hook.url}?token=s3cret"
    with speaking(url), closing(program(url)) as connection, relaying(url, Webhook(target), bounds=SOON):
        put(connection, "orders", "alice", 1)
        connection.commit()
        until(lambda: hook.got)
    assert hook.got[0][0].endswith("?token=s3cret")
    assert "returned 500" in caplog.text
    assert "s3cret" not in caplog.text


def test_messages_are_kept_while_server_is_down(url: str) -> None:
    hook = Hook()
    address = hook.url
    hook.close()
    with speaking(url), closing(program(url)) as connection, relaying(url, Webhook(address), bounds=SOON):
        put(connection, "orders", "alice", 1)
        connection.commit()
        time.sleep(0.2)
        assert connection.execute("SELECT count(*) FROM rc_outbox").fetchone() == (1,)


def test_remote_webhook_requires_secret_and_tls() -> None:
    with pytest.raises(ConfigError, match="there is no secret"):
        Webhook("https://shop.example.org/hooks")
    with pytest.raises(ConfigError, match="has no TLS"):
        Webhook("http://shop.example.org/hooks", SECRET)


@pytest.fixture
def redis_server(tmp_path: Path) -> Iterator[str]:
    server = shutil.which("redis-server")
    if server is None:
        pytest.skip("NOT TESTED: messages to Redis: redis-server is not installed")
    (port,) = find_free_ports(1)
    command = [server, "--port", str(port), "--bind", "127.0.0.1", "--save", "", "--dir", str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        yield f"redis://127.0.0.1:{port}/0#check_durability=false"
        process.kill()


def test_redis_uses_one_stream_per_topic(url: str, redis_server: str) -> None:
    redis = pytest.importorskip("redis")
    with speaking(url), closing(program(url)) as connection, relaying(url, RedisStream(redis_server), bounds=SOON):
        ids = [put(connection, "orders", f"k{number % 2}", {"n": number}) for number in range(20)]
        connection.commit()
        client: Any = redis.Redis.from_url(redis_server, decode_responses=True)
        with closing(client):

            def entries() -> list[dict[str, str]]:
                try:
                    return [entry for _, entry in client.xrange("orders")]
                except redis.RedisError:
                    return []

            until(lambda: len(entries()) == 20)
            found = entries()
    assert {entry["id"] for entry in found} == set(ids)
    for key in ("k0", "k1"):
        numbers = [json.loads(entry["body"])["n"] for entry in found if entry["key"] == key]
        assert numbers == sorted(numbers)
        assert len(numbers) == 10


@pytest.mark.parametrize(
    ("host", "options", "refusal"),
    [
        ("127.0.0.1", "", ""),
        ("other.example", "", "certificate is not valid for '127.0.0.1'"),
        ("other.example", "&ssl_cert_reqs=none", ""),
    ],
    ids=["same host", "other host", "verification off"],
)
def test_rediss_checks_host_in_certificate(tmp_path: Path, host: str, options: str, refusal: str) -> None:
    """redis-py 5 does not check it by default."""
    server = shutil.which("redis-server")
    if server is None:
        pytest.skip("NOT TESTED: messages to Redis: redis-server is not installed")
    pem = Authority.init(tmp_path / "certs", "test").issue(Principal.parse("node:n1"), hosts=[host])
    (port,) = find_free_ports(1)
    command = [server, "--port", "0", "--bind", "127.0.0.1", "--save", "", "--dir", tmp_path, "--tls-port", str(port)]
    command += ["--appendonly", "yes", "--appendfsync", "always"]
    command += ["--tls-cert-file", pem, "--tls-key-file", pem, "--tls-auth-clients", "no"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert any("Ready to accept connections" in line for line in process.stdout or ())
            with (
                closing(RedisStream(f"rediss://127.0.0.1:{port}/0?ssl_ca_certs={pem}{options}")) as adapter,
                pytest.raises(NotDelivered, match=refusal) if refusal else nullcontext(),
            ):
                adapter.send(OutboxMessage(1, "id-1", "orders", "alice", "{}", 1))
        finally:
            process.kill()


def test_missing_redis_client_suggests_pip_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "redis", None)
    with pytest.raises(ConfigError, match="pip install redis"):
        RedisStream("redis://127.0.0.1/0")
