"""docs/examples/stock.mjs keeps its votes on a full disk, and survives broken requests."""

import json
import resource
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from raftcoord import TxId
from tests.support.paths import ROOT
from tests.support.until import until

pytestmark = pytest.mark.skipif(not shutil.which("node"), reason="NOT TESTED: stock.mjs: Node.js is missing")


class Stock(NamedTuple):
    """A running service."""

    pid: int
    port: int

    def request(self, path: str, body: str | None = None) -> Any:
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=60)) as connection:
            connection.request("GET" if body is None else "POST", path, body)
            return json.load(connection.getresponse())

    def prepare(self) -> str:
        txid = str(TxId.new())
        body = json.dumps({"txid": txid, "payload": {"name": "tea", "amount": 1}})
        assert self.request("/tcc/prepare", body)["vote"] == "yes"
        return txid


@contextmanager
def running(log: Path) -> Iterator[Stock]:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    command = ["node", str(ROOT / "docs" / "examples" / "stock.mjs"), str(port), str(log)]
    with subprocess.Popen(command) as process:
        try:
            stock = Stock(process.pid, port)
            until(lambda: stock.request("/report"), "the service listens")
            yield stock
        finally:
            process.kill()


@pytest.mark.skipif(sys.platform != "linux", reason="it needs prlimit")
def test_partly_written_branch_gets_no_vote(tmp_path: Path) -> None:
    log = tmp_path / "stock.log"
    with running(log) as stock:
        before = stock.prepare()
        size = log.stat().st_size + 40
        resource.prlimit(stock.pid, resource.RLIMIT_FSIZE, (size, size))
        with pytest.raises(ConnectionError):
            stock.prepare()
    with running(log) as stock:
        after = stock.prepare()
    with running(log) as stock:
        assert stock.request("/tcc/prepared")["prepared"] == [before, after]


def test_service_survives_a_truncated_request(tmp_path: Path) -> None:
    with running(tmp_path / "stock.log") as stock:
        with socket.create_connection(("127.0.0.1", stock.port), timeout=60) as caller:
            caller.sendall(b"POST /tcc/prepare HTTP/1.1\r\nHost: stock\r\nContent-Length: 50\r\n\r\n{")
            caller.shutdown(socket.SHUT_WR)
            while caller.recv(4096):
                pass
        stock.prepare()


def test_body_that_is_not_a_json_object_is_rejected(tmp_path: Path) -> None:
    with running(tmp_path / "stock.log") as stock:
        for body in ("{", "null", "[]"):
            assert stock.request("/tcc/prepare", body) == {"error": "the body must be a JSON object"}
        stock.prepare()
