"""The payment as an HTTP participant, which follows the manual's rules for a service."""

import json
import sqlite3
import threading
from collections import defaultdict
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Final

from tests.judges.charges.provider import Busy, Part, Provider

_TABLES: Final = (
    "CREATE TABLE IF NOT EXISTS joined (name TEXT PRIMARY KEY, value TEXT)",
    "CREATE TABLE IF NOT EXISTS branches (txid TEXT PRIMARY KEY, state TEXT, part TEXT, is_charged INTEGER)",
)


class Gateway:
    """Stores each branch before it calls the provider, so that an abort refunds a call that was interrupted."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "gateway.db"
        self._provider = Provider(directory)
        self._locks: defaultdict[str, threading.Lock] = defaultdict(threading.Lock)
        for table in _TABLES:
            self._execute(table)

    def respond(self, path: str, request: dict[str, Any]) -> dict[str, Any]:
        if path == "/join":
            for name, value in request.items():
                self._execute("INSERT OR IGNORE INTO joined VALUES (?, ?)", name, value)
            return self._read_identity()
        if path == "/prepared":
            rows = self._execute("SELECT txid FROM branches WHERE state = 'prepared'")
            return {"identity": self._read_identity()["identity"], "prepared": [txid for (txid,) in rows]}
        txid = request["txid"]
        with self._locks[txid]:
            if path == "/prepare":
                return {"txid": txid, **self._prepare(txid, request["payload"])}
            return {"txid": txid, "state": self._finish(txid, "committed" if path == "/commit" else "aborted")}

    def _prepare(self, txid: str, part: Part) -> dict[str, Any]:
        state, _, is_charged = self._find_branch(txid)
        if state in ("committed", "aborted"):
            return {"vote": "no", "reason": f"the branch is {state}"}
        if not is_charged:
            self._execute("INSERT OR IGNORE INTO branches VALUES (?, 'prepared', ?, 0)", txid, json.dumps(part))
            try:
                self._provider.charge(txid, part)
            except Busy as busy:
                if state == "prepared":  # an earlier call may have charged the card, and a no vote gets no abort
                    raise
                self._execute("DELETE FROM branches WHERE txid = ?", txid)
                return {"vote": "no", "reason": str(busy), "retryable": True}
            self._execute("UPDATE branches SET is_charged = 1 WHERE txid = ?", txid)
        return {"vote": "yes"}

    def _finish(self, txid: str, outcome: str) -> str:
        state, part, _ = self._find_branch(txid)
        if state == "prepared":
            if outcome == "aborted":
                self._provider.refund(txid, json.loads(part))
            self._execute("UPDATE branches SET state = ? WHERE txid = ?", outcome, txid)
        elif outcome == "aborted":
            self._execute("INSERT OR IGNORE INTO branches VALUES (?, 'aborted', '', 0)", txid)
        return self._find_branch(txid)[0]

    def _find_branch(self, txid: str) -> tuple[str, str, int]:
        rows = self._execute("SELECT state, part, is_charged FROM branches WHERE txid = ?", txid)
        return rows[0] if rows else ("unknown", "", 0)

    def _read_identity(self) -> dict[str, str]:
        return dict(self._execute("SELECT name, value FROM joined"))

    def _execute(self, sql: str, *values: object) -> list[Any]:
        with closing(sqlite3.connect(self._path, timeout=30, autocommit=True)) as db:
            db.execute("PRAGMA synchronous = OFF")  # only the process is killed
            return db.execute(sql, values).fetchall()


def serve_gateway(directory: Path, port: int) -> None:
    gateway = Gateway(directory)

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def do_GET(self) -> None:
            self._respond({})

        def do_POST(self) -> None:
            self._respond(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))

        def _respond(self, request: dict[str, Any]) -> None:
            try:
                status, response = 200, gateway.respond(self.path, request)
            except (Busy, KeyError) as error:
                status, response = 500, {"error": repr(error)}
            body = json.dumps(response).encode()
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    server = ThreadingHTTPServer(("127.0.0.1", port), Handler)
    print("raftcoord service gateway ready", flush=True)
    server.serve_forever()
