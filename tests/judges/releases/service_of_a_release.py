"""``python -P service_of_a_release.py ROLE URL [PORT]``: a joined service or its caller, on either release.

serve    prints its port, and serves until its input is closed. Each request takes 1 from alice's account
call     makes one call for each way in which a call can end, and prints the results
order    places an order for each port on its input, and prints the key id and the result
"""

import sys
import threading
from contextlib import closing, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace
from typing import Any

from raftcoord import Aborted, Client, Declined, RaftcoordError
from raftcoord.databases import drivers


def serve(url: str) -> None:
    from sqlalchemy import create_engine, text

    from raftcoord.integrations.sqlalchemy import JoinTicket, Session, attach

    class Handler(BaseHTTPRequestHandler):
        def view(self, session: Session) -> tuple[str, int]:
            session.execute(text("UPDATE accounts SET amount = amount - 1"))
            if self.path == "/nested":  # a gateway responds instead of the third service
                session.http("third", lambda **_: SimpleNamespace(status_code=503, headers={}))
            return "", int(self.path[1:])

        def do_POST(self) -> None:
            ticket, status = JoinTicket(self.headers), 503
            with suppress(Aborted), Session(engine, client=client) as session:
                _, status = session.run_joined(self.view, ticket)
            self.send_response(status)
            for name, value in ticket.receipt(status).items():
                self.send_header(name, value)
            self.end_headers()

    engine = attach(create_engine(url.replace("postgresql:", "postgresql+psycopg:")), "stock")
    with (
        Client.from_env(resources={"stock": url}, resolver=True) as client,
        ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server,
    ):
        client.cluster_id(timeout=60)
        while not client.admin.node_info()["reports"]:
            threading.Event().wait(0.05)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        print(server.server_port, flush=True)
        sys.stdin.read()


def _post(port: int, path: str, headers: dict[str, str]) -> Any:
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("POST", f"/{path}", headers=headers)
        response = connection.getresponse()
        return SimpleNamespace(status_code=response.status, headers=response.headers)


def call(url: str, port: str) -> None:
    def order(path: str, *, commits: bool = True) -> str:
        try:
            with client.transaction(timeout=60) as tx:
                tx.enlist(own.connection, "orders").cursor().execute("UPDATE accounts SET amount = amount + 1")
                tx.http("stock", _post, int(port), path)
                if not commits:
                    raise KeyError
        except (Aborted, Declined) as error:
            return f"{type(error).__name__} {error.cause.value}"
        except KeyError:
            return "rolled back"
        return "committed"

    with Client.from_env(resources={"orders": url}) as client, closing(drivers.connect(url)) as own:
        for result in (order("200", commits=False), order("409"), order("503"), order("nested"), order("200")):
            print(result)


def order(url: str) -> None:
    def post(port: int, headers: dict[str, str]) -> Any:
        print(headers["Raftcoord-Transaction"].split(".")[1], end="")
        return _post(port, "200", headers)

    with Client.from_env(resources={"orders": url}) as client, closing(drivers.connect(url)) as own:
        for line in sys.stdin:
            try:
                with client.transaction() as tx:
                    tx.enlist(own.connection, "orders").cursor().execute("UPDATE accounts SET amount = amount + 1")
                    tx.http("stock", post, int(line))
                print(" committed", flush=True)
            except RaftcoordError as error:
                print(f" {error!r}", flush=True)


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
