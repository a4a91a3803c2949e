"""Simulated HTTP services and their transport. over_http.py has the settings that use them.

The participant is the real ``raftcoord participant http``, including its status and body handling; only the socket is
replaced. Each service keeps accounts on a separate machine. It can execute a request without responding, execute it
twice, or execute it after the abort has overtaken it or its sender has died.
"""

from __future__ import annotations

import asyncio
import http.client
import json
import random
from collections.abc import Callable, Mapping
from concurrent.futures import Executor, Future
from contextvars import ContextVar
from typing import Any, ClassVar, Final, NamedTuple, cast

from raftcoord._internal.env import Env
from raftcoord.participants.http.participant import HttpParticipant
from raftcoord.participants.interface import AlreadyCommitted, NotPrepared
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.rpc.http_service import Service, ServiceFailed
from raftcoord.tools.sim.blocking import Blocking
from raftcoord.tools.sim.loop import Process, SimLoop
from raftcoord.types import TxId

_USUAL_S: Final = 0.002
"""Maximum one-way delay without faults (s)."""
_SLOW_S: Final = 3.0
_LOOK_MS: Final = 3
_NONSENSE: Final[tuple[dict[str, Any] | list[Any], ...]] = (
    {},
    [],
    {"txid": "0" * 32, "vote": "yes", "state": "committed"},
    {"vote": "yes", "state": "committed"},
    {"vote": True, "state": "done"},
)


class WebAnswer(NamedTuple):
    """The status and body of an HTTP response."""

    status: int
    body: bytes


class WebService:
    """A simulated HTTP service. ``trouble`` maps each failure mode to its probability per request.

    ``_unheard`` holds prepared transactions whose response was lost. The worker finds them in its next sweep (SWEEP_S).
    """

    def __init__(self, state: SqliteParticipant, rng: random.Random, loop: SimLoop) -> None:
        self.state = state
        self.trouble: dict[str, float] = {}
        self._loop = loop
        self._rng = rng
        self._on_the_way = 0
        self._unheard: set[TxId] = set()

    def unsettled(self) -> str:
        """Describe any in-flight request or prepared transaction, or return "" if there is none."""
        if self._on_the_way:
            return "has requests on the way"
        left = set(self.state.prepared()) - self._unheard
        return f"has {min(left)} prepared" if left else ""

    async def ask(self, verb: str, question: dict[str, Any], timeout_s: float) -> WebAnswer:
        """Send a request and return the response. The request may arrive twice, or after the timeout."""
        asker, answered = self._loop.current, self._loop.create_future()
        failing = next((kind for kind, rate in self.trouble.items() if self._rng.random() < rate), "")
        for _ in range(2 if failing == "repeats" else 1):
            self._on_the_way += 1
            self._after(failing, self._loop.world, self._arrive, verb, question, failing, asker, answered)
        try:
            async with asyncio.timeout(timeout_s):
                return cast("WebAnswer", await answered)
        except TimeoutError:
            raise ServiceFailed(f"it was not answered within {timeout_s:.3g} s") from None

    def _after(self, failing: str, process: Process, what: Callable[..., None], *args: Any) -> None:
        slow = failing in ("slow", "repeats") and self._rng.random() < 0.5
        self._loop.at(self._loop.now + self._rng.random() * (_SLOW_S if slow else _USUAL_S), process, what, *args)

    def _arrive(self, verb: str, question: dict[str, Any], failing: str, asker: Process, answered: Any) -> None:
        self._on_the_way -= 1
        is_done = failing != "fails" or self._rng.random() < 0.5
        answer: Any = self.answer(verb, question) if is_done else {}
        if verb == "prepare" and (answered.done() or not asker.alive):
            self._unheard.add(TxId.parse(question["txid"]))
        if failing == "nonsense":
            answer = self._rng.choice(_NONSENSE)
        result = WebAnswer(500 if failing == "fails" else 200, json.dumps(answer).encode())

        def hear() -> None:
            if answered.done():
                return
            if failing == "hangs up":
                answered.set_exception(ServiceFailed("it has closed the connection without an answer"))
            else:
                answered.set_result(result)

        self._after(failing, asker, hear)

    def answer(self, verb: str, question: dict[str, Any]) -> dict[str, Any]:
        """Execute a request. See participants/http/protocol.py."""
        state = self.state
        if verb == "join":
            if "cluster" in question:
                state.join(question["cluster"])
            return {"identity": state.identity(), "cluster": state.cluster()}
        if verb == "prepared":
            return {"identity": state.identity(), "prepared": [str(txid) for txid in state.prepared()]}
        txid = TxId.parse(question["txid"])
        if verb == "prepare":
            vote = state.prepare(txid, question["payload"])
            return {"txid": str(txid), "vote": vote.kind.name.lower().replace("_", "-"), "reason": vote.reason}
        try:
            (state.commit if verb == "commit" else state.abort)(txid)
        except NotPrepared:
            return {"txid": str(txid), "state": "unknown"}
        except AlreadyCommitted:
            return {"txid": str(txid), "state": "committed"}
        return {"txid": str(txid), "state": "committed" if verb == "commit" else "aborted"}


_CALL: Final[ContextVar[Blocking]] = ContextVar("call")
"""The ``Blocking`` runner of the current HTTP call."""


class _Calls(Executor):
    """Replaces the thread pool: each call gets a separate stack in ``process``."""

    def __init__(self, process: Process) -> None:
        self._process = process

    def submit(self, fn: Callable[..., Any], /, *args: Any, **_: Any) -> Future[Any]:
        """Start the call. The caller ignores the future."""

        def work(blocking: Blocking) -> None:
            _CALL.set(blocking)
            fn(*args)

        self._process.spawn(Blocking(work).run(), "call")
        return Future()


class _WayThere(Service):
    """The transport to a simulated service.

    Requests outside a transaction complete immediately, because they would block the worker's only thread.
    """

    def __init__(self, there: WebService) -> None:
        super().__init__("http://127.0.0.1/tcc", b"")
        self._there = there

    def _call(
        self, what: str, method: str, path: str, body: bytes, headers: Mapping[str, str], timeout_s: float
    ) -> tuple[int, http.client.HTTPMessage, bytes]:
        verb, question = path.rpartition("/")[2], json.loads(body or b"{}")
        blocking = _CALL.get(None)
        if blocking is None:
            return 200, http.client.HTTPMessage(), json.dumps(self._there.answer(verb, question)).encode()
        status, answer = blocking.wait(self._there.ask(verb, question, timeout_s))
        return status, http.client.HTTPMessage(), answer


class ServedOverHttp(HttpParticipant):
    """An HttpParticipant connected to a simulated service. ``state`` exposes the service's data to the checks."""

    look_s: ClassVar = 0.0

    def __init__(self, there: WebService, env: Env, process: Process) -> None:
        super().__init__(_WayThere(there), calls=_Calls(process), wall_ms=env.wall_ms)
        self.state = there.state

    def due_ms(self) -> int | None:
        """Return the next poll time, slightly delayed so that virtual time advances while a response is pending."""
        due_ms = super().due_ms()
        return None if due_ms is None else due_ms + _LOOK_MS
