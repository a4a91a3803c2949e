"""A result that is too large gives one final refusal, whatever its size and the participant's kind."""

import json
from collections.abc import Collection, Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from threading import Thread
from typing import Any

import pytest

import raftcoord.testing
from raftcoord import AbortCause, Aborted, Declined, Payload, TxId, Vote
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Participant
from raftcoord.participants.steps import DatabaseStep, RemoteStep
from tests.participants.http.shop_service import Server
from tests.support.until import until

RESULTS: dict[str, Payload] = {
    "over the stored size": "x" * 20_000,
    "over the sent size": "x" * 70_000,
    "over it when encoded": [1.5] * 10_000,
    "too many items": [0] * 70_000,
    "over any response": "x" * 9_000_000,
}
calls: list[str] = []


def work(size: str) -> Payload:
    calls.append("work")
    return {"value": RESULTS[size]}


class InDatabase(DatabaseParticipant):
    def reserve(self, connection: Any, size: str) -> Payload:
        return work(size)

    def confirm(self, connection: Any, size: str) -> None: ...
    def cancel(self, connection: Any, size: str) -> None: ...


class Step(DatabaseStep):
    def do(self, connection: Any, size: str) -> Payload:
        return work(size)

    def undo(self, connection: Any, size: str, result: Any) -> None: ...


class Remote(RemoteStep):
    def do(self, txid: TxId, size: str) -> Payload:
        return work(size)

    def undo(self, txid: TxId, size: str, result: Any) -> None:
        calls.append("undo" if result == {"value": RESULTS[size]} else "undo without the result")


class Custom(Participant):
    def join(self, cluster: str) -> None: ...
    def commit(self, txid: TxId) -> None: ...

    def prepare(self, txid: TxId, payload: Any) -> Vote:
        return Vote.yes(work(payload))

    def abort(self, txid: TxId) -> None:
        calls.append("undo")

    def prepared(self) -> Collection[TxId]:
        return ()


class Service(BaseHTTPRequestHandler):
    identity = "1a" * 16

    def do_GET(self) -> None:
        self.respond({"prepared": [], "identity": self.identity})

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == "/prepare":
            request |= {"vote": "yes", "result": work(request["payload"])}
        elif self.path == "/abort":
            calls.append("undo")
        self.respond(request | {"state": "aborted", "identity": self.identity})

    def respond(self, body: dict[str, Any]) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, format: str, *args: Any) -> None: ...


@pytest.fixture
def service_url() -> Iterator[str]:
    with Server(Service) as server:
        Thread(target=server.serve_forever, args=(0.005,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize("kind", [InDatabase, Step, Remote, Custom, Service])
def test_large_result_is_refused_once(kind: Any, service_url: str, tmp_path: Path) -> None:
    with raftcoord.testing.cluster() as cluster, cluster.client() as client:
        if kind is Service:
            cluster.serve(service_url, "shop")
        else:
            cluster.serve(Custom() if kind is Custom else lambda: kind("shop", f"sqlite:///{tmp_path}/shop.db"), "shop")
        expected = ["work"] if kind in (InDatabase, Step) else ["work", "undo"]
        for send in client.submit, client.saga:
            for size in RESULTS:
                calls.clear()
                outcome = send({"shop": size}, key=f"{send.__name__} {size}", results=True, wait="completed")
                assert (outcome.committed, outcome.cause) == (False, AbortCause.REFUSED), size
                assert outcome.code == "results-too-large"
                assert sorted(set(calls), reverse=True) == expected
                assert calls.count("work") == 1

        calls.clear()
        with pytest.raises((Aborted, Declined)) as raised:
            client.run(lambda tx: tx.call("shop", "over the sent size"))
        assert raised.value.cause is AbortCause.REFUSED
        until(lambda: sorted(set(calls), reverse=True) == expected)
        assert calls.count("work") == 1
