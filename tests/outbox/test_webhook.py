"""Signatures, headers and Retry-After of webhooks."""

import json
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing
from email.utils import formatdate
from pathlib import Path

import pytest
import standardwebhooks

from raftcoord.errors import ConfigError
from raftcoord.outbox import NotDelivered, TargetBusy
from raftcoord.outbox.adapters import Webhook
from raftcoord.processes.ports import find_free_ports
from tests.outbox.programs import made, write
from tests.outbox.targets import Hook, message, speaking
from tests.support.kill_harness import RAFTCOORD
from tests.support.until import until


@pytest.fixture
def hook() -> Iterator[Hook]:
    with closing(Hook()) as made:
        yield made


@pytest.mark.parametrize(
    ("secret", "is_raw"),
    [("whsec_" + "ab+/" * 8 + "cQ==", False), ("0f" * 32, False), ("0f" * 32, True), ("this is not base64!", True)],
)
def test_standard_webhooks_library_accepts_signature(hook: Hook, secret: str, is_raw: bool) -> None:
    with closing(Webhook(hook.url, secret.encode())) as adapter:
        adapter.send(sent := message(body='{"order": 1}'))
    ((_, headers, body),) = hook.got
    receiver = standardwebhooks.Webhook(secret.encode() if is_raw else secret)
    assert receiver.verify(body, headers) == {"order": 1}
    assert headers["webhook-id"] == sent.id
    assert headers["User-Agent"].startswith("raftcoord/")
    with pytest.raises(standardwebhooks.WebhookVerificationError):
        receiver.verify(body, headers | {"webhook-id": "another"})


def test_429_and_503_honor_retry_after(hook: Hook) -> None:
    with closing(Webhook(hook.url)) as adapter:
        for status, value, kind, pause_s in [
            (503, formatdate(time.time() + 1_000, usegmt=True), TargetBusy, 1_000),
            (429, "30", TargetBusy, 30),
            (429, "9" * 400, TargetBusy, 3_600),
            (429, "nan", TargetBusy, 0),
            (503, formatdate(0, usegmt=True), TargetBusy, 0),
            (500, "30", NotDelivered, 30),
        ]:
            hook.answer, hook.response_headers = lambda *_, status=status: status, {"Retry-After": value}
            with pytest.raises(NotDelivered) as raised:
                adapter.send(message())
            assert (raised.type, raised.value.pause_s) == (kind, pytest.approx(pause_s, rel=0.05))


def test_headers_are_sent_but_hidden_from_errors(hook: Hook) -> None:
    headers = {"authorization": "Bearer s3cret-a", "user-agent": "shop"}
    with closing(Webhook(f"{hook.url}/s3cret-b?token=s3cret-c", headers=headers)) as adapter:
        adapter.send(message())
        assert hook.got[0][1].items() >= {("Authorization", "Bearer s3cret-a"), ("User-Agent", "shop")}
        hook.answer, hook.response_headers = lambda *_: 302, {"Location": "/login/s3cret-a/s3cret-b?s3cret-c"}
        with pytest.raises(NotDelivered, match="to /login") as raised:
            adapter.send(message())
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize("echo", ["ab/s3cret+c/d=", r"ab\/s3cret+c\/d=", "ab%2fs3cret%252Bc%2Fd%3D"])
@pytest.mark.parametrize(("query", "header"), [("?t=ab/s3cret%2Bc/d=", "1"), ("", "Bearer ab/s3cret+c/d=")])
def test_error_hides_base64_token(hook: Hook, echo: str, query: str, header: str) -> None:
    hook.answer, hook.response_body = lambda *_: 401, f"invalid: {echo}".encode()
    with (
        closing(Webhook(hook.url + query, headers={"Authorization": header})) as adapter,
        pytest.raises(NotDelivered, match=r"\(invalid: \*\*\*\).*--header"),
    ):
        adapter.send(message())


def test_invalid_url_error_hides_token(hook: Hook) -> None:
    with pytest.raises(ConfigError) as raised:
        Webhook(f"{hook.url}/s3cret ")
    assert "s3cret" not in str(raised.value)


def test_error_omits_html_and_lists_accepted_statuses(hook: Hook) -> None:
    hook.answer, hook.response_body = lambda *_: 502, b"<!DOCTYPE HTML>\n<html></html>"
    with closing(Webhook(hook.url)) as adapter, pytest.raises(NotDelivered, match=r"Bad Gateway: see .* 200 to 299"):
        adapter.send(message())


@pytest.mark.nightly
@pytest.mark.parametrize("command", ["outbox run shop", "worker"])
def test_header_option_applies_globally_or_per_topic(
    command: str, hook: Hook, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TOKEN", "ab+c/d==")
    url, (peer, client) = made(request, "sqlite", tmp_path), find_free_ports(2)
    node = {"name": "n1", "peer": f"127.0.0.1:{peer}", "client": f"127.0.0.1:{client}"}
    config = {"cluster": "t", "data_dir": "data", "nodes": [node], "resources": [{"name": "shop", "url": url}]}
    (tmp_path / "cluster.yaml").write_text(json.dumps(config))
    with speaking(url):
        write(url, "a")
    options = f"--to orders={hook.url} --to news={hook.url} --header A:1 --header orders=B:${{TOKEN}} --header news=C:3"
    with subprocess.Popen([RAFTCOORD, *command.split(), *options.split()], cwd=tmp_path) as process:
        try:
            ((_, headers, _),) = until(lambda: hook.got)
        finally:
            process.terminate()
    assert [headers.get(name) for name in "ABC"] == ["1", "ab+c/d==", None]
