"""Order, stock and payment: three services that reserve, confirm and cancel. Python's standard library is all
that they need.

    python shop.py stock 8081 stock.db      # or order, or payment; on loopback, without a secret

Under /tcc they implement docs/reference/http-participants.md, and /report shows the committed data. This
example keeps every txid. A service that runs for years deletes old ones, and then votes no on any txid that old.
"""

import hashlib
import hmac
import json
import os
import sqlite3
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

SECRET = os.environ.get("RAFTCOORD_PARTICIPANT_SECRET", "").encode()
TABLES = """
    CREATE TABLE IF NOT EXISTS joined (name TEXT PRIMARY KEY, value TEXT NOT NULL);
    CREATE TABLE IF NOT EXISTS branches (txid TEXT PRIMARY KEY, state TEXT NOT NULL, payload TEXT NOT NULL);
    CREATE TABLE IF NOT EXISTS orders (number INTEGER PRIMARY KEY, customer TEXT NOT NULL, state TEXT NOT NULL);
    CREATE TABLE IF NOT EXISTS amounts (
        name TEXT PRIMARY KEY, free INTEGER NOT NULL CHECK (free >= 0), taken INTEGER NOT NULL
    );
"""
OPENED = {"stock": {"tea": 1_000_000}, "payment": {"alice": 100_000_000}, "order": {}}  # pounds of tea, and cents


class No(Exception):
    """The vote, and its reason."""


class Missing(Exception):
    """The items of Raftcoord-Expect that this database lacks."""


class Order:
    """{"number": 17, "customer": "alice"}"""

    def __init__(self):
        self.fields = {"number": int, "customer": str}

    def reserve(self, db, number, customer):
        if db.execute("INSERT OR IGNORE INTO orders VALUES (?, ?, 'reserved')", (number, customer)).rowcount == 0:
            raise No(f"there is an order {number} already")

    def confirm(self, db, number, customer):
        db.execute("UPDATE orders SET state = 'placed' WHERE number = ?", (number,))

    def cancel(self, db, number, customer):
        db.execute("DELETE FROM orders WHERE number = ?", (number,))

    def report(self, db):
        return {"placed": db.execute("SELECT count(*) FROM orders WHERE state = 'placed'").fetchone()[0]}


class Amounts:
    """{"name": "tea", "amount": 2} in stock, {"name": "alice", "amount": 950} in payment"""

    def __init__(self):
        self.fields = {"name": str, "amount": int}

    def reserve(self, db, name, amount):
        enough = "UPDATE amounts SET free = free - ? WHERE name = ? AND free >= ?"
        if amount <= 0 or db.execute(enough, (amount, name, amount)).rowcount == 0:
            raise No(f"{name} has not got {amount}")

    def confirm(self, db, name, amount):
        db.execute("UPDATE amounts SET taken = taken + ? WHERE name = ?", (amount, name))

    def cancel(self, db, name, amount):
        db.execute("UPDATE amounts SET free = free + ? WHERE name = ?", (amount, name))

    def report(self, db):
        return {"taken": dict(db.execute("SELECT name, taken FROM amounts"))}


class Branches:
    """The state of each branch, for all three services. Each call is one local transaction."""

    def __init__(self, work, path, opened):
        self.work, self.lock = work, threading.Lock()
        self.db = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        self.db.execute("PRAGMA journal_mode = WAL")
        self.db.execute("PRAGMA synchronous = FULL")  # a yes is on the disk
        self.db.executescript(TABLES)
        self.db.executemany("INSERT OR IGNORE INTO amounts VALUES (?, ?, 0)", opened.items())

    def __enter__(self):
        self.lock.acquire()
        self.db.execute("BEGIN IMMEDIATE")

    def __exit__(self, kind, error, trace):
        self.db.execute("ROLLBACK" if kind else "COMMIT")
        self.lock.release()

    def find(self, txid):
        return self.db.execute("SELECT state, payload FROM branches WHERE txid = ?", (txid,)).fetchone() or (
            "unknown",
            "",
        )

    def check(self, expected):
        """Raise Missing if this database was emptied, replaced or restored. Call it in the request's transaction."""
        missing = [item for item in expected if not self.has(*item.split(":"))]
        if missing:
            raise Missing(*missing)

    def has(self, kind, value):
        if kind == "identity":
            return self.db.execute("SELECT value FROM joined WHERE name = 'identity'").fetchone() == (value,)
        state, _ = self.find(value)
        return state == "committed" if kind == "committed" else state != "unknown"

    def prepare(self, txid, payload, expected=()):
        fields = self.work.fields
        if not isinstance(payload, dict) or {name: type(value) for name, value in payload.items()} != fields:
            return {"vote": "no", "reason": f"write {type(self.work).__doc__}"}
        text = json.dumps(payload, sort_keys=True)
        try:
            with self:
                self.check(expected)
                state, before = self.find(txid)
                if state == "unknown":
                    self.work.reserve(self.db, **payload)
                    self.db.execute("INSERT INTO branches VALUES (?, 'prepared', ?)", (txid, text))
                elif (state, before) != ("prepared", text):
                    raise No(f"{txid} is {state} here: use a new txid")
        except No as no:
            return {"vote": "no", "reason": str(no)}
        return {"vote": "yes"}

    def end(self, txid, outcome, work, expected=()):
        with self:
            self.check(expected)
            state, payload = self.find(txid)
            if state == "prepared":
                work(self.db, **json.loads(payload))
                self.db.execute("UPDATE branches SET state = ? WHERE txid = ?", (outcome, txid))
                state = outcome
            elif state == "unknown" and outcome == "aborted":  # its prepare may still be on the way
                self.db.execute("INSERT INTO branches VALUES (?, 'aborted', '')", (txid,))
                state = outcome
        return {"state": state}

    def join(self, given):
        with self:
            self.db.executemany("INSERT OR IGNORE INTO joined VALUES (?, ?)", given.items())
            return dict(self.db.execute("SELECT name, value FROM joined"))

    def prepared(self, expected=()):
        with self:
            self.check(expected)
            txids = [txid for (txid,) in self.db.execute("SELECT txid FROM branches WHERE state = 'prepared'")]
            (identity,) = self.db.execute("SELECT value FROM joined WHERE name = 'identity'").fetchone()
            return {"identity": identity, "prepared": txids}

    def report(self):
        with self:
            return self.work.report(self.db)


class Handler(BaseHTTPRequestHandler):
    """HTTP. ``branches`` is set below."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    branches = None

    def do_GET(self):
        if self.path == "/report":
            self.answer(200, self.branches.report())
        elif self.is_signed(b""):
            self.serve({})

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        if self.is_signed(body):
            self.serve(json.loads(body))

    def serve(self, asked):
        branches, txid = self.branches, asked.get("txid")
        expected = self.headers.get("Raftcoord-Expect", "").split()
        try:
            match self.command, self.path:
                case "POST", "/tcc/prepare":
                    answer = {"txid": txid, **branches.prepare(txid, asked["payload"], expected)}
                case "POST", "/tcc/commit":
                    answer = {"txid": txid, **branches.end(txid, "committed", branches.work.confirm, expected)}
                case "POST", "/tcc/abort":
                    answer = {"txid": txid, **branches.end(txid, "aborted", branches.work.cancel, expected)}
                case "POST", "/tcc/join":
                    answer = branches.join(asked)
                case "GET", "/tcc/prepared":
                    answer = branches.prepared(expected)
                case _:
                    self.answer(404, {"error": "there is no such path"})
                    return
        except Missing as missing:
            self.answer(412, {"missing": missing.args})
        else:
            self.answer(200, {**answer, "checked": True} if expected else answer)

    def is_signed(self, body):
        sent_at = self.headers.get("Raftcoord-Time", "0")
        text = f"{self.command}\n{self.path}\n{sent_at}\n".encode() + body
        signature = hmac.new(SECRET, text, hashlib.sha256).hexdigest()
        known = hmac.compare_digest(self.headers.get("Raftcoord-Signature", ""), signature)
        if SECRET and not (known and abs(time.time() - int(sent_at)) < 300):
            self.answer(401, {"error": "the signature is wrong, or too old"})
            return False
        return True

    def answer(self, status, answer):
        body = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


if __name__ == "__main__":
    role, port, path = sys.argv[1:]
    Handler.branches = Branches(Order() if role == "order" else Amounts(), path, OPENED[role])
    ThreadingHTTPServer.request_queue_size = 128
    ThreadingHTTPServer(("127.0.0.1", int(port)), Handler).serve_forever()
