"""One participant of each kind. Each sells an order, with code that is awkward for raftcoord.

The functions are asynchronous. Keys are not sorted, a default is generated, and values have types that the wire lacks.
"""

import asyncio
import json
import threading
from collections import defaultdict
from collections.abc import Collection
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

from raftcoord import TxId
from raftcoord.api.http_service import Service
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.http.participant import HttpParticipant
from raftcoord.participants.interface import Participant
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.participants.steps import DatabaseStep, RemoteStep
from raftcoord.types import Vote
from tests.databases.banks import Bank

REFUSAL, CODE = "card declined, try again later", "card-declined"
ORDERED_AT = datetime(2030, 1, 31, 9, 30, 0, 5, tzinfo=UTC)
CUSTOMER = UUID(int=0xC0FFEE)
SHARES = {"tea-shop": 900, "bakery": 5}


@dataclass
class Order:
    """A test order. ``behavior`` is "accept", "refuse", "raise" or "wait"."""

    key: str
    shares: dict[str, int]
    price: Decimal
    customer: UUID
    at: datetime
    behavior: str
    ticket: UUID = field(default_factory=uuid4)


def sent_order(key: str, behavior: str) -> dict[str, Any]:
    """An Order without its ticket, as a program passes it."""
    price = Decimal("9.050")
    return {"shares": SHARES, "price": price, "key": key, "customer": CUSTOMER, "behavior": behavior, "at": ORDERED_AT}


def plain_order(key: str, behavior: str) -> dict[str, Any]:
    """Return the order as a participant without a payload class receives it."""
    return sent_order(key, behavior) | {"price": "9.050", "customer": str(CUSTOMER), "at": ORDERED_AT.isoformat()}


def receipt(key: str) -> dict[str, Any]:
    return {"until": ORDERED_AT, "key": key, "fee": Decimal("0.30"), "customer": CUSTOMER}


def plain_receipt(key: str) -> dict[str, Any]:
    return receipt(key) | {"until": ORDERED_AT.isoformat(), "fee": "0.30", "customer": str(CUSTOMER)}


class Seller:
    """A participant, and what a test can observe of it.

    ``calls``: for each key, the functions that were called, with the payload and the result that they got.
    ``gate``: an order with the behavior "wait" is accepted when this is set.
    """

    participant: Participant
    code: str | None = CODE
    is_typed = False
    is_step = False

    def __init__(self, name: str) -> None:
        self.name = name
        self.calls: defaultdict[str, list[tuple[str, Any, Any]]] = defaultdict(list)
        self.gate = threading.Event()
        self.states: dict[str, str] = {}

    def payload(self, key: str, behavior: str = "accept") -> Any:
        return sent_order(key, behavior)

    def result(self, key: str) -> Any:
        """The result that the program must get."""
        return plain_receipt(key)

    def state(self, key: str) -> str | None:
        """The order in the participant's data: "held", "sold" or None."""
        return self.states.get(key)

    def holds(self, txid: TxId) -> bool:
        return txid in self.participant.prepared()

    def check_calls(self, key: str, second: str) -> None:
        """Each function ran once, and the second got what the first got and returned. repr shows types and order."""
        (_, first, _), *others = self.calls[key]
        behavior = first.behavior if self.is_typed else first["behavior"]
        sent = Order(**sent_order(key, behavior), ticket=first.ticket) if self.is_typed else plain_order(key, behavior)
        assert repr(first) == repr(sent)
        expected = [] if self.is_step and second == "confirm" else [(second, first, receipt(key))]
        assert repr(others) == repr(expected)

    async def reserve(self, key: str, behavior: str, payload: Any) -> dict[str, Any]:
        await asyncio.sleep(0)
        self.calls[key].append(("reserve", payload, None))
        if behavior == "wait":
            assert self.gate.wait(60)
        if behavior == "refuse":
            raise VoteNo(REFUSAL, CODE)
        if behavior == "raise":
            raise RuntimeError("the lock table has a deadlock, try again later")
        return receipt(key)

    async def finish(self, function: str, key: str, payload: Any, result: Any) -> None:
        await asyncio.sleep(0)
        self.calls[key].append((function, payload, result))


class FromScratch(Seller):
    """Implements the interface ``Participant``, in memory."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        seller, branches = self, dict[TxId, tuple[Any, Any]]()

        class Scratch(Participant):
            def identity(self) -> str:
                return "ab" * 16

            def join(self, cluster: str) -> None:
                pass

            async def prepare(self, txid: TxId, payload: Any) -> Vote:  # type: ignore[override]
                try:
                    result = await seller.reserve(payload["key"], payload["behavior"], payload)
                except VoteNo:
                    return Vote.no(REFUSAL, CODE)
                branches[txid], seller.states[payload["key"]] = (payload, result), "held"
                return Vote.yes(result)

            async def commit(self, txid: TxId) -> None:  # type: ignore[override]
                if found := branches.get(txid):
                    await seller.finish("confirm", found[0]["key"], *found)
                    seller.states[found[0]["key"]] = "sold"
                    del branches[txid]

            async def abort(self, txid: TxId) -> None:  # type: ignore[override]
                if found := branches.get(txid):
                    await seller.finish("cancel", found[0]["key"], *found)
                    del seller.states[found[0]["key"]], branches[txid]

            def prepared(self) -> Collection[TxId]:
                return tuple(branches)

        self.participant = Scratch()


class OverHttp(Seller):
    """A service that passes each request to a participant from scratch. An exception becomes status 500."""

    def __init__(self, name: str, stack: ExitStack) -> None:
        super().__init__(name)
        inner, joined = FromScratch(name), dict[str, str]()
        self.calls, self.gate, self.states = inner.calls, inner.gate, inner.states
        scratch: Any = inner.participant

        def answer(verb: str, request: dict[str, Any]) -> dict[str, Any]:
            if verb in ("join", "prepared"):
                joined.update(request | joined)
                return {**joined, "prepared": [str(txid) for txid in scratch.prepared()]}
            txid = TxId.parse(request["txid"])
            if verb != "prepare":
                asyncio.run(getattr(scratch, verb)(txid))
                return {"txid": str(txid), "state": "committed" if verb == "commit" else "aborted"}
            if asyncio.run(scratch.prepare(txid, request["payload"])):
                return {"txid": str(txid), "vote": "yes", "result": plain_receipt(request["payload"]["key"])}
            return {"txid": str(txid), "vote": "no", "reason": REFUSAL, "code": CODE}

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                request = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "{}")
                status, body = 500, b"try again later"
                with suppress(RuntimeError):
                    status, body = 200, json.dumps(answer(self.path[1:], request)).encode()
                self.send_response(status)
                self.end_headers()
                self.wfile.write(body)

            def do_GET(self) -> None:
                self.do_POST()

            def log_message(self, *_: Any) -> None:
                pass

        class Server(ThreadingHTTPServer):
            request_queue_size = 64

        server = stack.enter_context(Server(("127.0.0.1", 0), Handler))
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        stack.callback(server.shutdown)
        self.participant = HttpParticipant(Service(f"http://127.0.0.1:{server.server_port}", b""))


class InDatabase(Seller):
    """Keeps its orders in the table ``accounts`` of ``bank``.

    The row is written before the function refuses or fails.
    """

    is_typed = True

    def __init__(self, name: str, bank: Bank, *, is_step: bool) -> None:
        super().__init__(name)
        self.is_step, self._bank, self._reading, seller = is_step, bank, threading.Lock(), self

        def execute(connection: Any, sql: str, order: Order) -> None:
            with closing(connection.cursor()) as cursor:
                cursor.execute(sql, [order.key])

        class Reserving(DatabaseParticipant):
            payload, concurrency = Order, 8

            async def reserve(self, connection: Any, order: Order) -> Any:
                execute(connection, "INSERT INTO accounts VALUES (%s, 0)", order)
                return await seller.reserve(order.key, order.behavior, order)

            async def confirm(self, connection: Any, order: Order, *, result: Any = None) -> None:  # type: ignore[override]
                await seller.finish("confirm", order.key, order, result)
                execute(connection, "UPDATE accounts SET amount = 1 WHERE name = %s", order)

            async def cancel(self, connection: Any, order: Order, returned: Any) -> None:  # type: ignore[override]
                await seller.finish("cancel", order.key, order, returned)
                execute(connection, "DELETE FROM accounts WHERE name = %s", order)

        class Step(DatabaseStep):
            payload, concurrency = Order, 8

            async def do(self, connection: Any, order: Order) -> Any:
                execute(connection, "INSERT INTO accounts VALUES (%s, 1)", order)
                return await seller.reserve(order.key, order.behavior, order)

            async def undo(self, connection: Any, order: Order, returned: Any) -> None:  # type: ignore[override]
                await seller.finish("cancel", order.key, order, returned)
                execute(connection, "DELETE FROM accounts WHERE name = %s", order)

        self.participant = Step(name, bank.url) if is_step else Reserving(name, bank.url)

    def state(self, key: str) -> str | None:
        with self._reading:
            rows = self._bank.sql(f"SELECT amount FROM accounts WHERE name = '{key}'")
        return ("held", "sold")[rows[0][0]] if rows else None


class Remote(Seller):
    """A RemoteStep. Its service may have sold the order even if ``do`` raises an exception."""

    is_typed = True

    def __init__(self, name: str, path: Path) -> None:
        super().__init__(name)
        seller = self

        class Step(RemoteStep):
            payload = Order

            async def do(self, txid: TxId, order: Order) -> Any:
                if order.behavior != "refuse":
                    seller.states[order.key] = "sold"
                return await seller.reserve(order.key, order.behavior, order)

            async def confirm(self, txid: TxId, order: Order, returned: Any) -> None:
                await seller.finish("confirm", order.key, order, returned)

            async def undo(self, txid: TxId, order: Order, returned: Any) -> None:  # type: ignore[override]
                await seller.finish("cancel", order.key, order, returned)
                seller.states.pop(order.key, None)

        self.participant = Step(name, f"sqlite:///{path}")


class Accounts(Seller):
    """The SqliteParticipant. It runs no code of the application, so only the name of an account can be awkward."""

    code = None

    def __init__(self, name: str, path: Path) -> None:
        super().__init__(name)
        self.participant = self._accounts = SqliteParticipant(path)

    def payload(self, key: str, behavior: str = "accept") -> Any:
        refused = [{"op": "delete", "key": REFUSAL}] if behavior == "refuse" else []
        return ({"op": "set", "key": key, "amount": 1}, *refused)

    def result(self, key: str) -> None:
        return None

    def state(self, key: str) -> str | None:
        return "sold" if self._accounts.balance(key) else None

    def holds(self, txid: TxId) -> bool:
        """Read the file, because ``prepared`` changes before the batch is written."""
        return bool(self._accounts._file.query("SELECT 1 FROM prepared WHERE txid = ?", (txid,)))

    def check_calls(self, key: str, second: str) -> None:
        pass
