"""``programs DIRECTORY ROLE ARGUMENT``: the shop's processes. They run on this release and on the previous one.

orders, shipping  a participant on the database with that URL
step              the payment as a RemoteStep, on the database with that URL
gateway           the payment as an HTTP service, on that port
adapter           the adapter for the service with that URL
python, http      a caller, which sends the order in that JSON text, and writes how it ended into a file
"""

import itertools
import json
import sys
import time
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, Final

import raftcoord
from raftcoord.config import Config
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.serve import serve, serve_http
from raftcoord.participants.steps import RemoteStep
from raftcoord.processes import daemon
from tests.judges.charges.gateway import serve_gateway
from tests.judges.charges.provider import Busy, Provider

_SENDS_MAX: Final = 100
_RESEND_PAUSE_S: Final = 0.1


def serve_service(provider: Provider, config: Config, name: str, url: str) -> None:
    def write(db: Any, part: Any, call: str) -> None:
        db.cursor().execute(f"INSERT INTO journal VALUES ({part['order']}, '{call}')")

    class Service(DatabaseParticipant):
        schema = ("CREATE TABLE IF NOT EXISTS journal (number INTEGER, what TEXT)",)

        def reserve(self, db: Any, part: Any) -> None:
            write(db, part, "reserve")
            provider.work(name, part)

        def confirm(self, db: Any, part: Any) -> None:
            write(db, part, "confirm")

        def cancel(self, db: Any, part: Any) -> None:
            write(db, part, "cancel")

    serve(Service(name, url), name, config)


def serve_step(provider: Provider, config: Config, url: str) -> None:
    class Payment(RemoteStep):
        def do(self, txid: raftcoord.TxId, part: Any) -> None:
            try:
                provider.charge(str(txid), part)
            except Busy as busy:
                raise VoteNo(str(busy), cause=raftcoord.AbortCause.UNAVAILABLE) from None

        def undo(self, txid: raftcoord.TxId, part: Any, result: None) -> None:
            provider.refund(str(txid), part)

    serve(Payment("step", url), "step", config)


def call_in_python(config: Config, order: dict[str, Any]) -> tuple[str, str]:
    """Make one call. Return how it ended, and the reason."""
    options = {name: order[name] for name in ("key", "timeout") if order[name] is not None}
    with raftcoord.Client.from_config(config) as client:
        try:
            outcome = getattr(client, order["method"])(order["parts"], **options)
        except raftcoord.InDoubt as error:
            return "in doubt", str(error)
        except raftcoord.Unavailable as error:
            return "unavailable", str(error)
    return "committed" if outcome else "aborted", outcome.reason


def call_over_http(config: Config, order: dict[str, Any]) -> tuple[str, str]:
    """Send a saga to the leader, and resend it to the next node after a lost connection or a timeout.

    A request with a txid is also resent after an error, because it gets one at once during an election. With a key,
    that would be a second call.
    """
    name = {"key": order["key"]} if order["key"] else {"txid": str(raftcoord.TxId.new())}
    body = json.dumps({"steps": [{step: part} for step, part in order["parts"].items()], **name})
    nodes = sorted(config.nodes, key=lambda node: node.name != order["leader"])
    for node in itertools.islice(itertools.cycle(nodes), _SENDS_MAX):
        connection = HTTPConnection(str(node.http), timeout=order["http_timeout"])
        with closing(connection), suppress(OSError, HTTPException):
            connection.request("POST", "/v1/saga", body, {"Content-Type": "application/json"})
            response = json.load(connection.getresponse())
            if "error" not in response:
                return response["state"].lower(), response["reason"]
            if order["key"]:
                return response["error"].replace("_", " "), response["message"]
            time.sleep(_RESEND_PAUSE_S)
    return "in doubt", "no node has returned an outcome"


def main(directory: Path, role: str, argument: str) -> None:
    daemon.exit_with_parent()
    config = Config.load(directory / "cluster.yaml")
    match role:
        case "orders" | "shipping":
            serve_service(Provider(directory), config, role, argument)
        case "step":
            serve_step(Provider(directory), config, argument)
        case "gateway":
            serve_gateway(directory, int(argument))
        case "adapter":
            serve_http(argument, b"", "gateway", config)
        case "python" | "http":
            order = json.loads(argument)
            began = time.monotonic()
            ending, reason = (call_in_python if role == "python" else call_over_http)(config, order)
            Path(order["result"]).write_text(json.dumps([ending, reason, time.monotonic() - began]))


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
