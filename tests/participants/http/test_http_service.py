"""HTTP services as participants: the obligations, invalid answers and broken connections."""

import json
import logging
import shutil
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import yaml

import raftcoord.testing
from raftcoord.api.http_service import (
    ANSWER_BYTES_MAX,
    SECRET_ENV_VAR,
    Service,
    ServiceFailed,
    make_trusted_service,
    read_secret,
    sign,
)
from raftcoord.databases.error_descriptions import describe_error
from raftcoord.errors import AbortCause, ConfigError, Unavailable
from raftcoord.participants.conformance import ParticipantConformance
from raftcoord.participants.http.participant import HttpParticipant
from raftcoord.participants.interface import Abort, Commit, Participant, Prepare, Request, WrongCluster
from raftcoord.types import TxId, Vote, VoteKind
from tests.participants.http.shop_service import Connection, ShopService, answer, liar
from tests.support.paths import ROOT
from tests.support.until import until

YAML = ROOT / "docs" / "reference" / "participant-openapi.yaml"
TEA = {"name": "tea", "amount": 1}


class Served(HttpParticipant):
    """A participant and its service."""

    def __init__(self, path: Path) -> None:
        self.shop = ShopService(path)
        super().__init__(Service(self.shop.url, b""))


class TestShop(ParticipantConformance):
    def make(self, directory: Path) -> Participant:
        return Served(directory / "stock.db")

    def crash(self, participant: Participant) -> None:
        assert isinstance(participant, Served)
        participant.close()
        participant.shop.stop()

    def good_payload(self, number: int) -> Any:
        return {"name": "tea", "amount": number}

    def bad_payload(self) -> Any:
        return {"name": 7}

    def observe(self, participant: Participant) -> object:
        assert isinstance(participant, Served)
        return participant.shop.branches.report()


# -- nonsense


def says(status: str, body: str | bytes, *headers: str) -> Callable[[Connection, bytes], None]:
    raw = body.encode() if isinstance(body, str) else body
    return lambda connection, request: connection.sendall(answer(status, raw, *headers))


def says_of(**changes: Any) -> Callable[[Connection, bytes], None]:
    """A valid yes or acknowledgement with some ``changes``."""

    def say(connection: Connection, request: bytes) -> None:
        asked = json.loads(request.partition(b"\r\n\r\n")[2] or b"{}")
        right = {"txid": asked.get("txid"), "vote": "yes", "state": "committed" if b"/commit" in request else "aborted"}
        connection.sendall(answer("200 OK", json.dumps({**right, **changes}).encode()))

    return say


def drips(begin: bytes) -> Callable[[Connection, bytes], None]:
    def say(connection: Connection, request: bytes) -> None:
        connection.sendall(begin)
        for _ in range(200):
            time.sleep(0.05)
            connection.sendall(b"x")

    return say


YES = '{"txid": "TXID", "vote": "yes", "state": "committed"}'
NONSENSE = {
    "html": (says("200 OK", "<html>It works!</html>"), "not a JSON object: check which program"),
    "nothing": (says("200 OK", ""), "not a JSON object"),
    "a list": (says("200 OK", "[]"), "not a JSON object"),
    "very deep": (says("200 OK", "[" * 100_000), "not a JSON object"),
    "another txid": (says_of(txid="0" * 32), "must match the request"),
    "no txid": (says("200 OK", '{"vote": "yes", "state": "committed"}'), "must match the request"),
    "true": (says_of(vote=True, state=True), "correct the service"),
    "another word": (says_of(vote="YES", state="done"), "correct the service"),
    "retryable as text": (says_of(vote="no", retryable="false", state=None), "correct the service"),
    "500 with a yes": (says("500 Oops", YES), "returned 500 Internal Server Error"),
    "201 with a yes": (says("201 Created", YES), "returned 201 Created"),
    "404": (says("404 Not Found", ""), "correct the URL"),
    "a redirect": (says("302 Found", "", "location: /else"), "(to /else): use the redirect's target URL"),
    "half a body": (lambda connection, _: connection.sendall(answer("200 OK", b"{}")[:-1]), "not a JSON object"),
    "no HTTP": (
        lambda connection, request: connection.sendall(b"SSH-2.0-OpenSSH\r\n"),
        "start the service, or correct its URL",
    ),
    "hung up": (lambda connection, request: connection.close(), "start the service, or correct its URL"),
    "slow headers": (drips(b"HTTP/1.1 200 OK\r\nX-Slow: "), "timed out after 0.2 s"),
    "a slow body": (drips(b"HTTP/1.1 200 OK\r\nContent-Length: 999\r\n\r\n"), "timed out after 0.2 s"),
}


@pytest.mark.parametrize("kind", NONSENSE)
def test_invalid_response_is_not_vote_or_ack(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    say, words = NONSENSE[kind]
    if "slow" in kind:
        monkeypatch.setattr("raftcoord.participants.http.participant.CALL_S", 0.2)
    with liar(say) as url:
        participant, txid = HttpParticipant(Service(url, b"")), TxId.new()
        for ask in (
            lambda: participant.prepare(txid, TEA),
            lambda: participant.commit(txid),
            lambda: participant.abort(txid),
        ):
            with pytest.raises(ServiceFailed) as failed:
                ask()
            assert words in str(failed.value)
        assert not participant.prepared()
        participant.close()


@pytest.mark.parametrize("status", ["200 OK", "422 Unprocessable Content"])
@pytest.mark.parametrize("body", ['{"input": "x4242"}', "invalid card x4242"])
def test_response_is_only_in_the_text_for_the_log(status: str, body: str) -> None:
    with liar(says(status, body)) as url:
        participant = HttpParticipant(Service(url, b""))
        request = Prepare(TxId.new(), {"card": "x4242"}, int(time.time() * 1000) + 30_000)
        reply = run_until_answered(participant, [request])[id(request)]
        participant.close()
    assert isinstance(reply, ServiceFailed)
    assert "x4242" not in describe_error(reply)
    assert "x4242" in str(reply)


def test_idempotency_keys_differ_between_phases() -> None:
    """Gateways and frameworks repeat the first answer for every later request with the same key."""
    kept: dict[bytes, bytes] = {}

    def say(connection: Connection, request: bytes) -> None:
        (key,) = (line for line in request.lower().split(b"\r\n") if line.startswith(b"idempotency-key:"))
        verb, asked = request.split(b" ")[1], json.loads(request.partition(b"\r\n\r\n")[2])
        told = (
            {"vote": "yes"} if verb.endswith(b"prepare") else {"state": "committed" if b"commit" in verb else "aborted"}
        )
        connection.sendall(kept.setdefault(key, answer("200 OK", json.dumps({"txid": asked["txid"], **told}).encode())))

    with liar(say) as url:
        participant, committed, aborted = HttpParticipant(Service(url, b"")), TxId.new(), TxId.new()
        for txid, end in ((committed, participant.commit), (aborted, participant.abort)):
            for _ in range(2):
                assert participant.prepare(txid, TEA)
            for _ in range(2):
                end(txid)
        participant.close()


def test_endless_body_uses_bounded_memory() -> None:
    sent = 0

    def pours(connection: Connection, request: bytes) -> None:
        nonlocal sent
        connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 1073741824\r\n\r\n")
        while sent < 1 << 30:
            connection.sendall(b" " * 65_536)
            sent += 65_536

    with liar(pours) as url:
        participant = HttpParticipant(Service(url, b""))
        with pytest.raises(ServiceFailed, match="more than 8 MiB"):
            participant.prepare(TxId.new(), TEA)
        participant.close()
    assert sent < 4 * ANSWER_BYTES_MAX


@pytest.mark.parametrize(
    ("payload", "words"),
    [({"a": [b"x"]}, "base64"), (1 << 53, "send it as text"), ([float("nan")], "not JSON compliant")],
)
def test_non_json_payload_votes_no(payload: Any, words: str, tmp_path: Path) -> None:
    participant = Served(tmp_path / "stock.db")
    vote = participant.prepare(TxId.new(), payload)
    assert (vote.kind, words in vote.reason) == (VoteKind.NO, True), vote
    participant.close()
    participant.shop.stop()


def test_yes_vote_can_carry_result() -> None:
    with liar(says_of(result={"number": 17})) as url:
        participant, txid = HttpParticipant(Service(url, b"")), TxId.new()
        assert participant.prepare(txid, TEA) == Vote.yes({"number": 17})
    assert participant.prepared() == (txid,), "while the service is down, the cached list counts"
    assert "start the service" in participant.state_trouble()
    participant.close()
    with liar(says_of(result=1 << 70)) as url:
        participant = HttpParticipant(Service(url, b""))
        with pytest.raises(ServiceFailed, match="an integer of more than 64 bits"):
            participant.prepare(TxId.new(), TEA)
        participant.close()


@pytest.mark.parametrize("field", ["result", "elapsed"])
def test_long_decimal_is_refused_only_in_the_result(field: str) -> None:
    txid = TxId.new()
    body = f'{{"txid": "{txid}", "vote": "yes", "{field}": [1.123456789012345678]}}'
    with liar(says("200 OK", body)) as url, closing(HttpParticipant(Service(url, b""))) as participant:
        if field == "result":
            with pytest.raises(ServiceFailed, match="a number that a float would change"):
                participant.prepare(txid, TEA)
        else:
            assert participant.prepare(txid, TEA) == Vote.yes()


@pytest.mark.parametrize(
    ("fields", "cause", "code"),
    [
        ({"reason": "card declined, try again later"}, AbortCause.VOTED_NO, None),
        ({"reason": "closed", "retryable": False, "code": "closed"}, AbortCause.VOTED_NO, "closed"),
        ({"reason": "stocktaking", "retryable": True, "code": "busy"}, AbortCause.UNAVAILABLE, "busy"),
        ({"code": "sold-out", "retryable": None}, AbortCause.VOTED_NO, "sold-out"),
    ],
)
def test_no_vote_carries_cause_and_code(fields: Any, cause: AbortCause, code: str | None) -> None:
    with liar(says_of(vote="no", **fields)) as url, closing(HttpParticipant(Service(url, b""))) as participant:
        vote = participant.prepare(TxId.new(), TEA)
    assert (vote.kind, vote.cause, vote.code) == (VoteKind.NO, cause, code)


def test_http_service_can_be_saga_step(tmp_path: Path) -> None:
    """The shop reserves goods at prepare, and returns them at abort."""
    order, stock = Served(tmp_path / "order.db"), Served(tmp_path / "stock.db")
    with raftcoord.testing.cluster() as cluster, cluster.client() as client:
        cluster.serve(order, "order")
        cluster.serve(stock, "stock")
        assert client.saga({"order": TEA, "stock": TEA}, wait="completed").committed
        refused = client.saga({"order": TEA, "stock": {"name": 7}}, wait="completed")
        assert (refused.committed, refused.branch) == (False, "stock")
        assert order.shop.branches.report() == stock.shop.branches.report()
        assert not order.prepared()
    for each in (order, stock):
        each.close()
        each.shop.stop()


# -- calls


def test_call_survives_closed_idle_connection() -> None:
    requests: list[bytes] = []

    def once(connection: Connection, request: bytes) -> None:
        """Announce that the connection stays open, and close it."""
        requests.append(request)
        body = json.dumps({"txid": json.loads(request.partition(b"\r\n\r\n")[2])["txid"], "vote": "yes"}).encode()
        connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body) + body)

    with liar(once) as url:
        participant = HttpParticipant(Service(url, b""))
        for _ in range(3):
            assert participant.prepare(TxId.new(), TEA) == Vote.yes()
        participant.close()
    assert len(requests) == 3


def test_idle_connection_is_not_reused(monkeypatch: pytest.MonkeyPatch) -> None:
    connections: list[Connection] = []

    def answer_twice(connection: Connection, request: bytes) -> None:
        """Then ignore the connection without closing it, as a NAT does."""
        connections.append(connection)
        for _ in range(2):
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")
            if not connection.recv(65_536):
                return
        connection.recv(1)

    with liar(answer_twice) as url, closing(Service(url, b"")) as service:
        assert [service.request_json("GET", "prepared") for _ in range(2)] == [{}, {}]
        assert len(connections) == 1
        monkeypatch.setattr("raftcoord.api.http_service._IDLE_S_MAX", 0.0, raising=False)
        assert service.request_json("GET", "prepared", timeout_s=3) == {}
    assert len(connections) == 2


def test_duplicate_response_is_not_used_for_next_call() -> None:
    twice = threading.Event()

    def say(connection: Connection, request: bytes) -> None:
        """Keep the connection open, and answer the first request twice."""
        while request:
            txid = json.loads(request.partition(b"\r\n\r\n")[2])["txid"]
            body = json.dumps({"txid": txid, "vote": "yes"}).encode()
            whole = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body) + body
            connection.sendall(whole)
            if not twice.is_set():
                time.sleep(0.05)  # in a separate packet
                connection.sendall(whole)
                twice.set()
            request = connection.recv(65_536)

    with liar(say) as url:
        participant = HttpParticipant(Service(url, b""))
        for _ in range(3):
            assert participant.prepare(TxId.new(), TEA) == Vote.yes()
            assert twice.wait(60)
        participant.close()


def test_call_interrupted_by_close_is_not_retried() -> None:
    requests: list[bytes] = []
    asked, release = threading.Event(), threading.Event()

    def say(connection: Connection, request: bytes) -> None:
        """Answer the first request of a connection, but not the next one."""
        requests.append(request)
        connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")
        requests.append(connection.recv(65_536))
        asked.set()
        release.wait(60)

    with liar(say) as url, ThreadPoolExecutor(1) as thread:
        service = Service(url, b"")
        assert thread.submit(service.request_json, "GET", "first").result() == {}
        waiting = thread.submit(service.request_json, "GET", "second", None, 5.0)
        assert asked.wait(60)
        service.close()
        with pytest.raises(ServiceFailed):
            waiting.result()
        assert len(requests) == 2
        with pytest.raises(ServiceFailed):
            thread.submit(service.request_json, "GET", "third").result()
        release.set()


def run_until_answered(participant: HttpParticipant, batch: list[Request]) -> dict[int, Any]:
    replies = list(participant.run(batch))

    def run() -> bool:
        replies.extend(participant.run([]))
        return participant.due_ms() is None

    until(run, "every request has its answer")
    return {id(request): reply for request, reply in replies}


def test_slow_call_delays_only_its_txid() -> None:
    slow, release, together, most = TxId.new(), threading.Event(), [0], [0]

    def say(connection: Connection, request: bytes) -> None:
        if str(slow).encode() in request:
            together[0] += 1
            most[0] = max(most)
            most[0] = max(most[0], together[0])
            release.wait(60)
            together[0] -= 1
        says_of()(connection, request)

    deadline_ms = int(time.time() * 1000) + 60_000
    with liar(say) as url:
        participant = HttpParticipant(Service(url, b""))
        first, told, again = Prepare(slow, TEA, deadline_ms), Commit(slow), Commit(slow)
        others = [Prepare(TxId.new(), TEA, deadline_ms) for _ in range(50)]
        replies = list(participant.run([first, told, again, *others]))
        while len(replies) < 50:
            replies += participant.run([])
        assert {id(request) for request, _ in replies} == {id(request) for request in others}
        release.set()
        last = run_until_answered(participant, [])
        assert last == {id(first): Vote.yes(), id(told): None, id(again): None}
        assert most == [1]
        participant.close()


def test_expired_prepare_is_not_sent(tmp_path: Path) -> None:
    participant = Served(tmp_path / "stock.db")
    late = Prepare(TxId.new(), TEA, int(time.time() * 1000) - 1)
    assert "before the deadline" in run_until_answered(participant, [late])[id(late)].reason
    assert not participant.prepared()
    participant.close()
    participant.shop.stop()


# -- the state


def test_service_of_another_cluster_is_not_told_to_discard_its_data(tmp_path: Path) -> None:
    with closing(Served(tmp_path / "stock.db")) as participant:
        participant.join("00000000000000aa")
        txid = TxId.new()
        assert participant.prepare(txid, TEA) == Vote.yes()
        with pytest.raises(WrongCluster, match="a second service with its own data"):
            participant.join("00000000000000bb")
        assert list(participant.prepared()) == [txid]
    participant.shop.stop()


def test_adapter_waits_for_service_and_logs_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    shop = ShopService(tmp_path / "stock.db")
    shop.stop()
    participant = HttpParticipant(Service(shop.url, b""))
    waiting = threading.Thread(target=participant.wait_for_service)
    with caplog.at_level(logging.WARNING):
        waiting.start()
        time.sleep(1.2)
        assert waiting.is_alive()
    assert [record.message.count("start the service, or correct its URL") for record in caplog.records] == [1]
    again = ShopService(tmp_path / "stock.db")
    participant._service = Service(again.url, b"")
    waiting.join(60)
    assert not waiting.is_alive()
    participant.close()
    again.stop()


# -- whom to trust


def test_remote_service_requires_secret_and_tls() -> None:
    secret = b"0123456789abcdef"
    with pytest.raises(ConfigError, match="no secret to sign requests with"):
        make_trusted_service("https://shop.example.org/tcc", b"")
    with pytest.raises(ConfigError, match="has no TLS"):
        make_trusted_service("http://shop.example.org/tcc", secret)
    make_trusted_service("https://shop.example.org/tcc", secret)
    make_trusted_service("http://shop.example.org/tcc", secret, allow_remote=True)
    make_trusted_service("http://127.0.0.1:8080", b"")


@pytest.mark.skipif(not shutil.which("openssl"), reason="NOT TESTED: TLS to a service: there is no openssl here")
def test_certificate_is_verified(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    key, certificate = tmp_path / "key.pem", tmp_path / "certificate.pem"
    make = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 1 -subj /CN=x"
    more = ["-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", certificate]
    subprocess.run([*make.split(), *more], check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    shop = ShopService(tmp_path / "stock.db", context=context, idle_s=0.1)
    url = shop.url.replace("http:", "https:")
    stranger = HttpParticipant(Service(url, b""))
    vote = stranger.prepare(TxId.new(), TEA)
    assert (vote.kind, vote.cause) == (VoteKind.NO, AbortCause.UNAVAILABLE), "nothing was sent"
    assert "renew the service's certificate" in vote.reason
    stranger.close()
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    participant = HttpParticipant(Service(url, b""))
    for _ in range(3):
        assert participant.prepare(TxId.new(), TEA) == Vote.yes()
        assert shop.hung_up.acquire(timeout=60)  # no call is lost here either
    participant.close()
    shop.stop()


@pytest.mark.parametrize(
    "url",
    ["", "127.0.0.1:8080", "ftp://127.0.0.1/", "http://", "http://127.0.0.1:99999/", "http://127.0.0.1:0/",
     "http://127.0.0.1 b/", "http://u:p@127.0.0.1/", "http://127.0.0.1/?a=1"],
)  # fmt: skip
def test_invalid_url_gives_one_line_error(url: str) -> None:
    with pytest.raises(ConfigError, match="expected http://HOST:PORT/PATH"):
        Service(url, b"")


def test_signature_covers_method_path_time_and_body(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SECRET_ENV_VAR, "0123456789abcdef")
    secret, first = read_secret(None), ("POST", "/a", 1, b"x")
    signatures = {
        sign(secret, *request)
        for request in (
            first,
            ("GET", *first[1:]),
            ("POST", "/b", 1, b"x"),
            ("POST", "/a", 2, b"x"),
            ("POST", "/a", 1, b"y"),
        )
    }
    assert len(signatures) == 5
    monkeypatch.setenv(SECRET_ENV_VAR, "short")
    with pytest.raises(ConfigError, match="at least 16 are needed: generate one"):
        read_secret(None)
    with pytest.raises(ConfigError, match="cannot be read"):
        read_secret(tmp_path / "nowhere")
    (tmp_path / "secret").write_text("0123456789abcdef\n")
    assert read_secret(tmp_path / "secret") == secret


# -- the description, and the whole way


def test_openapi_spec_lists_all_paths(tmp_path: Path) -> None:
    described = yaml.safe_load(YAML.read_text())
    asked: set[tuple[str, str]] = set()
    participant = Served(tmp_path / "stock.db")
    ask = participant._service.request_json

    def noted(method: str, verb: str, *rest: Any) -> dict[str, Any]:
        answered = ask(method, verb, *rest)
        asked.add((f"/{verb}", method.lower()))
        schema = described["paths"][f"/{verb}"][method.lower()]["responses"]["200"]["content"]["application/json"][
            "schema"
        ]
        assert answered.keys() <= schema["properties"].keys()
        assert answered.keys() >= set(schema.get("required", ()))
        return answered

    participant._service.request_json = noted  # type: ignore[method-assign]
    done, undone = TxId.new(), TxId.new()
    participant.identity()
    for txid, outcome in ((done, Commit(done)), (undone, Abort(undone))):
        assert participant.prepare(txid, TEA) == Vote.yes()
        assert run_until_answered(participant, [outcome]) == {id(outcome): None}
    participant.prepared()
    participant.close()
    participant.shop.stop()
    assert asked == {(path, method) for path, methods in described["paths"].items() for method in methods}


def test_http_services_commit_atomically(tmp_path: Path) -> None:
    shops = {role: ShopService(tmp_path / f"{role}.db", role) for role in ("order", "stock", "payment")}
    with raftcoord.testing.cluster() as cluster, cluster.client() as client:
        participants = [HttpParticipant(Service(shop.url, b"")) for shop in shops.values()]
        for role, participant in zip(shops, participants, strict=True):
            cluster.serve(participant, role)
        order = {"order": {"number": 1, "customer": "alice"}, "stock": TEA, "payment": {"name": "alice", "amount": 950}}
        assert client.submit(order, wait="completed").committed
        again = client.submit(order, wait="completed")
        assert (again.committed, again.branch, again.reason) == (False, "order", "there is an order 1 already")
        reports = {role: shop.branches.report() for role, shop in shops.items()}
        assert reports == {"order": {"placed": 1}, "stock": {"taken": {"tea": 1}}, "payment": {"taken": {"alice": 950}}}
    for participant in participants:
        participant.close()
    for shop in shops.values():
        shop.stop()


def test_refused_connection_is_retryable_no_vote() -> None:
    with socket.socket() as silent:  # it never listens, so its port refuses connections
        silent.bind(("127.0.0.1", 0))
        participant = HttpParticipant(Service(f"http://127.0.0.1:{silent.getsockname()[1]}/tcc", b""))
        vote = participant.prepare(TxId.new(), TEA)
        participant.close()
    assert (vote.kind, vote.cause) == (VoteKind.NO, AbortCause.UNAVAILABLE)
    assert vote.reason.endswith("try again later")


def test_transaction_continues_after_unavailable_call(tmp_path: Path) -> None:
    down, spare = Served(tmp_path / "down.db"), Served(tmp_path / "spare.db")
    with closing(down), closing(spare), raftcoord.testing.cluster() as cluster, cluster.client() as client:
        cluster.serve(down, "down")
        cluster.serve(spare, "spare")
        down.shop.stop()
        with client.transaction(timeout=120, wait="completed") as tx:
            with pytest.raises(Unavailable, match=r"made no changes.*start the service"):
                tx.call("down", TEA)
            tx.call("spare", TEA)
    spare.shop.stop()
    assert spare.shop.branches.report() == {"taken": {"tea": 1}}
