"""How a caller treats each HTTP library, and each kind of failed call."""

import asyncio
import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from decimal import Decimal
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
import requests
import urllib3

from raftcoord import Aborted, AsyncClient, Client, Declined
from raftcoord.api.messages.tickets import RECEIPT_HEADER
from raftcoord.client.txn.joined.shared import get_join_state
from raftcoord.config import Config
from raftcoord.integrations.http import answer
from raftcoord.testing import receipt


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    """A mock service. The path has the status and the receipt's state, or is ``/silent``."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            if self.path == "/silent":
                is_over.wait()
                return
            _, status, state = self.path.split("/")
            self.send_response(int(status))
            own = {"Location": "/200/prepared", "Own": self.headers.get("Own", ""), "Content-Length": "0"}
            for name, value in (own | receipt(dict(self.headers), state)).items():
                self.send_header(name, value)
            self.end_headers()

        def log_message(self, *_: Any) -> None:
            pass

    is_over = threading.Event()
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield f"http://127.0.0.1:{server.server_port}"
        is_over.set()
        server.shutdown()


def respond(status: int, state: str = "", *names: str, headers: dict[str, str]) -> Any:
    sent = {RECEIPT_HEADER: " ".join([receipt(headers, state)[RECEIPT_HEADER], *names])} if state else {}
    return SimpleNamespace(status_code=status, headers=sent)


def fail(client: Client, *args: Any, error: type[Exception] = Aborted, **options: Any) -> tuple[Any, int]:
    """Return the error of a call that may be tried twice, and the number of attempts."""
    attempts: list[int] = []
    with pytest.raises(error) as raised:
        client.run(lambda tx: attempts.append(1) or tx.http("stock", *args, **options), attempts=2, timeout=60)
    return raised.value, len(attempts)


@pytest.mark.parametrize(
    ("status", "state", "web_status", "attempts", "advice"),
    [
        *((status, "", 503, 1, "may be down") for status in (408, 429, 500, 502, 507)),
        (403, "", 409, 1, "CSRF"),
        (301, "", 409, 1, "trailing slash"),
        (409, "unconfirmed", 503, 1, "no receipt"),
        (500, "failed", 503, 2, "failed"),
        (500, "invalid", 409, 1, "its log"),
        (307, "prepared", 409, 1, "redirected"),
        (308, "prepared", 409, 1, "redirected"),
    ],
)
def test_retry_and_web_status_are_separate(
    client: Client, status: int, state: str, web_status: int, attempts: int, advice: str
) -> None:
    error, made = fail(client, respond, status, state)
    assert (answer(error)[1], made, advice in error.reason) == (web_status, attempts, True)


@pytest.mark.parametrize(
    ("send", "path", "body", "error"),
    [
        (requests.post, "{}/200/prepared", Decimal(1), TypeError),
        (requests.post, "{}/200/prepared", float("nan"), requests.exceptions.InvalidJSONError),
        (requests.post, "/take", 1, requests.exceptions.MissingSchema),
        (httpx.post, "/take", 1, httpx.UnsupportedProtocol),
    ],
)
def test_bug_is_raised_without_a_retry(client: Client, url: str, send: Any, path: str, body: Any, error: Any) -> None:
    assert fail(client, send, path.format(url), json=body, error=error)[1] == 1


def test_caught_bug_aborts_and_unreadable_response_is_temporary(client: Client) -> None:
    with pytest.raises(Aborted, match="KeyError"), client.transaction(timeout=60) as tx, suppress(KeyError):
        tx.http("stock", lambda headers: headers["missing"])
    assert fail(client, lambda headers: json.loads("<html>"))[1] == 2


@pytest.mark.parametrize("status", [None, 200, 502])
def test_call_without_a_receipt_discards_the_key(client: Client, status: int | None) -> None:
    def send(headers: dict[str, str]) -> Any:
        if status is None:
            raise requests.exceptions.RetryError
        return respond(status, headers=headers)

    fail(client, send)
    assert get_join_state(client._services()).keys._signing_until < 0


@pytest.mark.parametrize("states", [("prepared", "failed"), ("failed", "prepared")])
def test_parallel_calls_that_reach_one_service_are_not_retried(client: Client, states: tuple[str, str]) -> None:
    def work(tx: Any) -> None:
        def first(headers: dict[str, str]) -> Any:
            attempts.append(1)
            with ThreadPoolExecutor(1) as threads:
                threads.submit(tx.http, "payment", respond, 200, states[0], "points").exception()
            return respond(200, states[1], "points", headers=headers)

        tx.http("stock", first)

    attempts: list[int] = []
    with pytest.raises(Aborted, match="'points' was called twice") as raised:
        client.run(work, attempts=2, timeout=60)
    assert (len(attempts), raised.value.cause.retryable) == (1, False)


@pytest.mark.parametrize(
    ("own", "expected"),
    [
        ({}, [500] * 4),
        ({"timeout": None}, [500] * 4),
        ({"timeout": 5.0}, [5] * 4),
        ({"timeout": httpx.Timeout(900, connect=1)}, [1, 500, 500, 500]),
    ],
)
def test_httpx_client_keeps_its_shorter_timeouts(client: Client, own: Any, expected: list[int]) -> None:
    def serve(request: httpx.Request) -> httpx.Response:
        assert list(request.extensions["timeout"].values()) == pytest.approx(expected, rel=0.1)
        return httpx.Response(200, headers=receipt(request.headers))

    with httpx.Client(transport=httpx.MockTransport(serve), **own) as http:
        client.run(lambda tx: tx.http("stock", http.post, "http://stock/"), timeout=500)


@pytest.mark.parametrize("timeout", [0.05, urllib3.Timeout(read=0.05)])
def test_urllib3(client: Client, url: str, timeout: Any) -> None:
    with urllib3.PoolManager(headers={"Own": "1"}) as pool, client.transaction(timeout=60) as tx:
        with pytest.raises(Declined, match="409"):
            tx.http("stock", urllib3.request, "POST", f"{url}/409/declined")
        response = tx.http("stock", pool.request, "POST", f"{url}/303/prepared")
    assert (response.status, response.headers["Own"]) == (303, "1")
    with urllib3.PoolManager(timeout=timeout) as pool:
        assert fail(client, pool.request, "POST", f"{url}/silent")[1] == 2


def test_aiohttp(config: Config, url: str) -> None:
    aiohttp = pytest.importorskip("aiohttp")

    async def buy(path: str, seconds: float = 60, **options: Any) -> int:
        async with (
            aiohttp.ClientSession(**options) as http,
            AsyncClient.from_config(config) as caller,
            caller.transaction(timeout=seconds) as tx,
            await tx.http("stock", http.post, url + path) as response,
        ):
            return int(response.status)

    assert asyncio.run(buy("/303/prepared")) == 303
    for raises in (False, True):
        with pytest.raises(Declined, match="409"):
            asyncio.run(buy("/409/declined", raise_for_status=raises))
    for timeout, seconds in ({"total": 0.05}, 600), ({"sock_read": 0.05}, 600), ({}, 2):
        with pytest.raises(Aborted, match="did not respond"):
            asyncio.run(buy("/silent", seconds, timeout=aiohttp.ClientTimeout(**timeout)))
