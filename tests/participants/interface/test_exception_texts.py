"""The text of a foreign exception stays in its process, and a job's last error omits the secrets of a URL."""

import asyncio
import json
import pickle
import socket
import sqlite3
import threading
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any, NoReturn

import aiohttp
import httpx
import pytest
import requests

import raftcoord.testing
from raftcoord import limits
from raftcoord._internal.logs.sanitize import sanitize_error
from raftcoord.api import operations
from raftcoord.background.resolver import resolving
from raftcoord.client.txn.abort_reason import make_abort_reason
from raftcoord.databases.error_descriptions import describe_error
from raftcoord.databases.protocols import CannotPrepare, ConnectionLost
from raftcoord.errors import Aborted, Refused, Unavailable
from raftcoord.outbox.interface import NotDelivered
from raftcoord.outbox.messages import OutboxMessage
from raftcoord.outbox.relay import OutboxRelay
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.interface import Participant
from raftcoord.participants.steps import DatabaseStep, RemoteStep
from raftcoord.resolver.owed_work import OverdueWorkMonitor
from raftcoord.resolver.sweep import Sweep
from raftcoord.rpc.connection import Connection
from raftcoord.steps.home import history
from raftcoord.steps.home.jobs import format_error
from raftcoord.steps.jobs.runner import StepWorker
from raftcoord.testing.one_node import OneNodeCluster
from tests.support.until import until

SECRET = "canary"


def get_with_requests(url: str, headers: dict[str, str]) -> None:
    requests.get(url, headers=headers, timeout=60).raise_for_status()


def get_with_httpx(url: str, headers: dict[str, str]) -> None:
    httpx.get(url, headers=headers, timeout=60).raise_for_status()


def get_with_aiohttp(url: str, headers: dict[str, str]) -> None:
    async def get() -> None:
        async with aiohttp.ClientSession(raise_for_status=True) as session:
            await session.get(url, headers=headers)

    asyncio.run(get())


def get_with_urllib(url: str, headers: dict[str, str]) -> None:
    urllib.request.build_opener().open(urllib.request.Request(url, headers=headers), timeout=60)


def catch(get: Callable[[str, dict[str, str]], None], url: str, **headers: str) -> Exception:
    try:
        get(url, headers)
    except Exception as error:
        if isinstance(error, urllib.error.HTTPError):
            error.close()
        return error
    raise AssertionError(f"{url} did not fail")


@pytest.fixture(scope="module")
def provider() -> Iterator[str]:
    """The address of a server that responds with status 501."""
    with HTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.fixture(scope="module")
def errors(provider: str) -> list[Exception]:
    """Each library's errors for requests that contain the secret."""
    path = f"/hooks/{SECRET}?api_key={SECRET}"
    found = []
    with socket.socket() as refusing, pytest.MonkeyPatch.context() as patch:
        patch.setenv("no_proxy", "*")
        refusing.bind(("127.0.0.1", 0))
        for get in (get_with_requests, get_with_httpx, get_with_aiohttp, get_with_urllib):
            found += [
                catch(get, f"http://{provider}{path}"),
                catch(get, f"http://{provider}/users?mail=ann@example.com&key={SECRET}"),
                catch(get, f"http://{provider}/Users('ann')?key={SECRET}"),
                catch(get, f"http://{provider}/users?name=Ann Lee&key={SECRET}"),
                catch(get, f"http://{provider}", Authorization=f"Bearer {SECRET}\n"),
                catch(get, f"http://127.0.0.1:{refusing.getsockname()[1]}{path}"),
            ]
        found += [
            catch(get_with_requests, f"http://app:{SECRET}@{provider}"),
            catch(get_with_requests, f"{provider}{path}"),
            catch(get_with_requests, path),
            catch(get_with_urllib, path),
        ]
    return found


@pytest.mark.parametrize("to_text", [sanitize_error, format_error])
def test_reports_and_jobs_omit_secret(to_text: Callable[[object], str], errors: list[Exception], provider: str) -> None:
    texts = [to_text(error) for error in errors]
    assert [text for text in texts if SECRET in text] == []
    assert texts[0].endswith(f"for url: http://{provider}")


@pytest.mark.parametrize("options", [f";Id=a;Secret={SECRET}", f"&key={SECRET}", f";password=P@{SECRET}"])
def test_options_directly_after_host_are_removed(options: str) -> None:
    assert SECRET not in sanitize_error(f"cannot use Endpoint=https://example.com{options}")


def test_json_fields_after_url_are_kept() -> None:
    body = '{"doc":"https://example.com%s","code":"card_declined"}'
    assert sanitize_error(body % f"/errors?key={SECRET}") == body % ""


def test_refusal_of_job_is_stored_as_written() -> None:
    assert format_error(Refused("see https://example.com/terms")).endswith("https://example.com/terms")


def test_own_error_omits_secret_of_url() -> None:
    error = Unavailable(f"https://shop:{SECRET}@example.com/charge?key={SECRET} returned 503")
    assert describe_error(error) == "https://example.com returned 503"


@pytest.mark.parametrize("code", [1062, 2002, 40012])
def test_providers_error_is_not_mistaken_for_a_databases(code: int) -> None:
    assert describe_error(type("Error", (Exception,), {})(code, SECRET)) == "Error"


@pytest.mark.parametrize("form", ["{!s:.10}", "{!r}", "{.args}"])
def test_message_with_changed_quote_is_omitted(form: str) -> None:
    error = Unavailable(form.format(cause := make_error("Provider")))
    error.__context__ = cause
    assert describe_error(error) == "Unavailable: ProviderError"


class Tap:
    """Everything that the node has received or sent, which includes all that it can show, log or store."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
        self._caplog = caplog
        self.received = bytearray()
        receive = Connection.data_received

        def record(conn: Connection, data: bytes) -> None:
            self.received += data
            receive(conn, data)

        monkeypatch.setattr(Connection, "data_received", record)

    def expect(self, path: str, shown: str = "") -> None:
        """Wait until the node has the description of ``make_error(path)``, and the process's log has its text."""
        until(
            lambda: (shown or f"{path}Error").encode() in self.received and f"{SECRET} of {path}" in self._caplog.text
        )
        assert SECRET.encode() not in self.received


def make_error(path: str, base: type[Exception] = Exception) -> Exception:
    kind: type[Exception] = type(f"{path}Error", (base,), {})
    return kind(f"{SECRET} of {path}\n[parameters: {SECRET}]")


def raise_quoting(kind: type[Exception], path: str) -> NoReturn:
    try:
        raise make_error(path)
    except Exception as error:
        raise kind(f"the call failed ({error}); try again") from None


@pytest.fixture
def tap(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Tap:
    return Tap(monkeypatch, caplog)


@pytest.fixture
def cluster(tap: Tap, tmp_path: Path) -> Iterator[OneNodeCluster]:
    sqlite3.connect(tmp_path / "home.db").close()
    with raftcoord.testing.cluster(resources={"home": f"sqlite:///{tmp_path}/home.db"}) as made:
        yield made
    assert SECRET.encode() not in tap.received


@pytest.mark.parametrize("base", [DatabaseParticipant, DatabaseStep, RemoteStep])
def test_node_receives_no_text_from_participant(base: Any, cluster: OneNodeCluster, tap: Tap, tmp_path: Path) -> None:
    outcome_errors = [make_error("Outcome")]

    def first(self: Any, _: Any, payload: Any) -> None:
        if payload == "refuse":
            raise VoteNo("see https://example.com/terms")
        if payload == "Vote":
            raise make_error(payload)
        if payload == "Quoted":
            raise_quoting(Unavailable, payload)

    def second(self: Any, _: Any, payload: Any, result: Any) -> None:
        if payload == "accept" and outcome_errors:
            raise outcome_errors.pop()

    functions = {"reserve": first, "do": first, "confirm": second, "cancel": second, "undo": second}
    cluster.serve(lambda: type("Shop", (base,), functions)("shop", f"sqlite:///{tmp_path}/shop.db"), "shop")
    client = cluster.client()
    for path in ("Vote", "Quoted"):
        client.submit({"shop": path}, timeout=120)
        tap.expect(path)
    assert "https://example.com/terms" in str(client.submit({"shop": "refuse"}, timeout=120).reason)
    with suppress(LookupError), client.transaction(timeout=120) as tx:
        tx.call("shop", "accept")
        raise LookupError
    tap.expect("Outcome")


def test_node_receives_no_text_from_store(cluster: OneNodeCluster, tap: Tap) -> None:
    def fail(*_: object) -> NoReturn:
        raise make_error("Outage", ConnectionError)

    methods = {name: lambda *_: None for name in ("join", "abort", "cluster")} | {"prepare": fail, "commit": fail}
    cluster.serve(
        type("Shop", (Participant,), methods | {"identity": lambda _: "a" * 32, "prepared": lambda _: ()})(), "shop"
    )
    cluster.client().submit({"shop": 1}, timeout=1)
    tap.expect("Outage")


def test_node_receives_no_response_of_service(cluster: OneNodeCluster, tap: Tap) -> None:
    stored: dict[str, Any] = {"prepared": []}
    failures = {"/prepare": 500, "/abort": 502}

    class Service(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            sent = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "{}")
            stored.update(sent | stored if self.path == "/join" else {})
            status = failures.pop(self.path, 200)
            body = stored | sent | {"state": "aborted"} if status == 200 else f"{SECRET} of {self.path}"
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

        do_GET = do_POST

    with HTTPServer(("127.0.0.1", 0), Service) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        cluster.serve(f"http://127.0.0.1:{server.server_port}", "shop")
        cluster.client().submit({"shop": 1}, timeout=120)
        tap.expect("/prepare", "returned 500")
        tap.expect("/abort", "returned 502")
        server.shutdown()


@raftcoord.task
def fail_in_task(key: str) -> None:
    raise make_error("Task")


class Adapter:
    def send(self, message: OutboxMessage) -> None:
        raise_quoting(NotDelivered, "Relay")

    def close(self) -> None:
        pass


def test_node_receives_no_text_from_application(
    cluster: OneNodeCluster, tap: Tap, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "OVERDUE_MS", -1000)
    client, (home,) = cluster.client(), cluster.config.resources
    with pytest.raises(Unavailable, match=SECRET), client.transaction(locks=["order"]):
        raise_quoting(Unavailable, "Client")
    until(lambda: b"ClientError" in tap.received)

    with closing(sqlite3.connect(home.url().removeprefix("sqlite:///"))) as connection, client.transaction() as tx:
        tx.enlist(connection, "home")
        tx.after_commit(fail_in_task)
        tx.publish("orders", "key", 1)
    assert client._settings.home is not None
    StepWorker(client._settings.home).run_pending()
    stop = threading.Event()
    relay = threading.Thread(target=OutboxRelay(home.url(), "orders", Adapter()).run, args=[stop])
    relay.start()
    with ExitStack() as stack:
        stack.callback(relay.join)
        stack.callback(stop.set)
        monitor = stack.enter_context(closing(OverdueWorkMonitor(home, client)))
        until(lambda: monitor.check() and sum(bool(work.last_error) for work in monitor.overdue) == 2)
        client.ask_each(operations.REPORT, "home", "a" * 32, "", 0, 0, 0, "", monitor.overdue)
        assert SECRET not in str(history.look_up(client._settings.home.open(), str(tx.txid)))
    tap.expect("Task")
    tap.expect("Relay")


def test_node_receives_no_text_of_earlier_failure(cluster: OneNodeCluster, tap: Tap) -> None:
    with pytest.raises(CannotPrepare) as failed:
        raise_quoting(CannotPrepare, "Savepoint")

    def continue_after_failure() -> None:
        with cluster.client().transaction(locks=["order"]) as tx:
            tx._coordinator.rollback_only.set(failed.value)
            tx._coordinator.check_can_commit()

    with pytest.raises(Aborted, match=SECRET) as aborted:
        continue_after_failure()
    until(lambda: b"SavepointError" in tap.received)
    assert SECRET not in make_abort_reason(pickle.loads(pickle.dumps(aborted.value))).reason


def test_node_receives_no_text_from_resolver(
    cluster: OneNodeCluster, tap: Tap, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Sweep, "run", lambda *_, **__: raise_quoting(ConnectionLost, "Sweep"))
    with resolving(cluster.config, threading.Event(), checks_work=False):
        tap.expect("Sweep")
