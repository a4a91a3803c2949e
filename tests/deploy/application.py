"""The application ``shop`` that the deployment files name, and a check that its background work is done."""

from __future__ import annotations

import ssl
import threading
from contextlib import closing
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Final

from tests.deploy.sandbox import Mount, Sandbox, Site
from tests.support.until import until

_CRASHED: Final = 42
_PAYMENTS: Final = f"""
import os, sqlite3, urllib.request
import psycopg, raftcoord
from raftcoord.tools.drills.programs import Point, PointReporter

@raftcoord.task
def confirm(key):
    urllib.request.urlopen(os.environ["ORDERS_TARGET"] + "/task", b"").close()

def order_and_crash():
    url = os.environ["ORDERS_DATABASE"]
    connection = sqlite3.connect(url.removeprefix("sqlite:///")) if url.startswith("sqlite") else psycopg.connect(url)
    client = raftcoord.Client.from_config(os.environ["RAFTCOORD_CONFIG"])
    crash = PointReporter(lambda point, _: point is Point.AFTER_DECISION and os._exit({_CRASHED}))
    client.events.attach(crash, holds=True)
    with client.transaction(timeout=30) as tx:
        print(tx.txid)  # after this, even a single branch is prepared
        tx.enlist(connection, "orders")
        tx.after_commit(confirm)
        tx.publish("orders", "ann", "an order")
"""


class Application:
    """The application's code, and the web server that receives its tasks and messages."""

    def __init__(self, site: Site) -> None:
        (site.volume("application/shop") / "payments.py").write_text(_PAYMENTS)
        self.code = Mount(site.volume("application"), "/opt/shop")
        self._requested = requested = set[str]()

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                self.rfile.read(int(self.headers["Content-Length"]))
                requested.add(self.path)
                self.send_response(204)
                self.end_headers()

        self._server = site.stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        threading.Thread(target=self._server.serve_forever).start()
        site.stack.callback(self._server.shutdown)

    def write_secrets(self, directory: Path, database_url: str) -> None:
        (directory / "raftcoord.env").write_text(
            f"ORDERS_DATABASE={database_url}\n"
            f"ORDERS_TARGET=http://127.0.0.1:{self._server.server_port}/hooks\n"
            f"RAFTCOORD_PARTICIPANT_SECRET={'s' * 32}\n"
        )

    def check_recovery(self, worker: Sandbox) -> None:
        """Crash a program after the decision. Its task and message need the resolver, the worker and the relay."""
        worker.wait_until_ready()
        assert worker.exit_code_of("python", "-c", "import shop.payments as p; p.order_and_crash()") == _CRASHED
        until(lambda: self._requested == {"/hooks", "/hooks/task"}, "the task and the message arrive")


def http_status(address: str, path: str, credentials: Path | None = None, port: int = 7601) -> int:
    """The status of a request to a node, or 0 if the connection fails."""
    context, headers = ssl._create_unverified_context(), {}
    if credentials is not None and credentials.suffix == ".token":
        headers["Authorization"] = f"Bearer {credentials.read_text().split()[0]}"
    elif credentials is not None:
        context.load_cert_chain(credentials)
    with closing(HTTPSConnection(address, port, timeout=10, context=context)) as connection:
        try:
            connection.request("GET", path, headers=headers)
            with connection.getresponse() as response:
                return response.status
        except OSError:
            return 0
