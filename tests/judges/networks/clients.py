"""Clients that make decisions continuously on their own machine, controlled by test_machines.py over pipes.

    python -m tests.judges.networks.clients CLUSTER.YAML COUNT

Commands:

- ``leader`` prints the leader's name, or "" if there is none.
- ``report`` prints each client's decided txids and longest stall in seconds since the last report.
- ``outcomes TXID...`` prints the outcomes that each node returns.
"""

import contextlib
import json
import sys
import threading
from collections.abc import Callable
from time import monotonic, sleep
from typing import Any

from raftcoord import AsyncClient, Client, Config, InDoubt, Overloaded, TxId, Unavailable, Verdict
from raftcoord.api.messages.roster import NodeAddress
from raftcoord.tls.keyring import load_keyring


class DecisionLoop:
    """A client that makes decisions in a background thread."""

    def __init__(self, path: str) -> None:
        self._client = Client.from_config(path)
        self._lock = threading.Lock()
        self._decided: list[str] = []
        self._longest_s = 0.0
        self._last_s = monotonic()
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self) -> None:
        while True:
            txid = TxId.new()
            with contextlib.suppress(Unavailable, Overloaded, InDoubt):
                self._client.decide(txid, Verdict.COMMIT, timeout=10)
                with self._lock:
                    self._longest_s, self._last_s = max(self._longest_s, monotonic() - self._last_s), monotonic()
                    self._decided.append(str(txid))
            sleep(0.005)

    def report(self) -> dict[str, Any]:
        """Return and reset the decided txids and the longest stall, including a stall still in progress."""
        with self._lock:
            longest_s = max(self._longest_s, monotonic() - self._last_s)
            decided, self._decided, self._longest_s = self._decided, [], 0.0
        return {"longest_s": longest_s, "decided": decided}


def leader(client: Client) -> str:
    """Return the node that claims leadership in the newest term, or "" if there is none."""
    leading = [
        each for each in client.admin.nodes(timeout=1.0).values() if isinstance(each, dict) and each["role"] == "leader"
    ]
    return str(max(leading, key=lambda each: each["term"])["node"]) if leading else ""


def outcomes(path: str, txids: list[str]) -> dict[str, list[str]]:
    """Return the distinct outcomes that each node reports for ``txids``."""
    found, config = {}, Config.load(path)
    for node in config.nodes:
        only = [NodeAddress(node.client.host, node.client.port)]
        with Client(AsyncClient(only, keyring=load_keyring(config.tls), learn_members=False)) as client:
            found[str(node.name)] = sorted({str(client.resolve(txid).state) for txid in txids})
    return found


def main(path: str, count: int) -> None:
    """Serve commands until stdin is closed."""
    asking = Client.from_config(path)
    clients = [DecisionLoop(path) for _ in range(count)]
    answers: dict[str, Callable[[list[str]], Any]] = {
        "leader": lambda _: leader(asking),
        "report": lambda _: [client.report() for client in clients],
        "outcomes": lambda txids: outcomes(path, txids),
    }
    for line in sys.stdin:
        what, *txids = line.split()
        print(json.dumps(answers[what](txids)), flush=True)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
