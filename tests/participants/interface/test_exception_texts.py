"""The secrets in the errors of HTTP libraries stay in the process that raised them."""

import asyncio
import socket
import threading
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import aiohttp
import httpx
import pytest
import requests

import raftcoord.testing
from raftcoord._internal.logs.sanitize import sanitize_error
from raftcoord.errors import Refused
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.steps import DatabaseStep, RemoteStep
from raftcoord.steps.home.jobs import format_error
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


@pytest.mark.parametrize("base", [DatabaseParticipant, DatabaseStep, RemoteStep])
def test_node_receives_no_secret_from_participant(
    base: Any, errors: list[Exception], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    undo_errors = errors[:1]

    def first(self: Any, _: Any, payload: Any) -> None:
        if payload == "refuse":
            raise VoteNo("see https://example.com/terms")
        if payload != "accept":
            raise errors[payload]

    def second(self: Any, _: Any, payload: Any, result: Any) -> None:
        if payload == "accept" and undo_errors:
            raise undo_errors.pop()

    def node_log() -> str:
        return "\n".join(each.getMessage() for each in caplog.records if each.name.startswith("raftcoord.node"))

    functions = {"reserve": first, "do": first, "confirm": second, "cancel": second, "undo": second}
    shop = type("Shop", (base,), functions)("shop", f"sqlite:///{tmp_path}/shop.db")
    with closing(shop), raftcoord.testing.cluster() as cluster, cluster.client() as client:
        cluster.serve(shop, "shop")
        for number, error in enumerate(errors):
            reason = str(client.submit({"shop": number}, timeout=120).reason)
            assert type(error).__name__ in reason
            assert SECRET not in reason
        assert "https://example.com/terms" in str(client.submit({"shop": "refuse"}, timeout=120).reason)
        with suppress(LookupError), client.transaction(timeout=120) as tx:
            tx.call("shop", "accept")
            raise LookupError
        until(lambda: "failed to abort" in node_log())
    assert SECRET not in node_log()
