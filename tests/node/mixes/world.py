"""Runs a mix against a ``FairQueue``. The connections and the participants are models, and a decision takes no time."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from typing import Any, Final

from raftcoord.api.operations import SUBMIT, SubmitRequest
from raftcoord.errors import Overloaded
from raftcoord.limits import ConnectionBounds, NodeBounds
from raftcoord.node.fair_queue import FairQueue
from raftcoord.node.handlers import OperationHandler
from raftcoord.node.timers import TimerQueue
from raftcoord.tools.sim.loop import SimLoop
from tests.node.mixes.generator import Mix, Program, Service

BEGIN_S: Final = 3.0
"""When the mix begins. By then, a program that submitted at time 0 is idle."""
STEADY_S: Final = BEGIN_S + 4.0
END_S: Final = BEGIN_S + 8.0
"""Rates are measured from ``STEADY_S`` until ``END_S``, when the programs stop submitting."""

_BACKOFF_S: Final = 0.1


@dataclass
class Result:
    """What one program has received."""

    committed: int = 0
    failed: int = 0
    steady_commits: int = 0

    @property
    def rate(self) -> float:
        return self.steady_commits / (END_S - STEADY_S)


class _Connection:
    """The attributes of a connection and of its caller that the queue uses."""

    bounds = ConnectionBounds()
    gone = False
    request_kib = 1
    peername = "a model"

    def __init__(self, principal: str | None, methods: dict[str, OperationHandler]) -> None:
        self.principal = principal
        self.methods = methods
        self.open_requests = 0


class _Participant:
    def __init__(self, service: Service, loop: SimLoop, rng: random.Random) -> None:
        self._service = service
        self._loop = loop
        self._rng = rng
        self._waiting: deque[Callable[[], None]] = deque()
        self.open_requests = 0

    def prepare(self, voted: Callable[[], None]) -> None:
        self.open_requests += 1
        if self.open_requests <= self._service.threads:
            self._begin(voted)
        else:
            self._waiting.append(voted)

    def _begin(self, voted: Callable[[], None]) -> None:
        self._loop.call_later(self._service.work_s * self._rng.uniform(0.9, 1.1), self._end, voted)

    def _end(self, voted: Callable[[], None]) -> None:
        self.open_requests -= 1
        if self._waiting:
            self._begin(self._waiting.popleft())
        voted()


class _World:
    def __init__(self, mix: Mix, loop: SimLoop, rng: random.Random) -> None:
        self._mix = mix
        self._loop = loop
        self._rng = rng
        self._participants = {name: _Participant(each, loop, rng) for name, each in mix.services.items()}
        self._methods = {SUBMIT.method: OperationHandler(SUBMIT, self._coordinate)}
        self._queue = FairQueue(
            TimerQueue(), NodeBounds(), lambda: 0, count_backlog=lambda name: self._participants[name].open_requests
        )

    def _coordinate(self, request: SubmitRequest, _: Any, answer: Callable[[bool], None]) -> None:
        """Answer True when all participants have voted, or False at the timeout."""
        missing = set(request.payloads)

        def on_vote(name: str) -> None:
            missing.remove(name)
            if not missing and self._loop.time() < deadline:
                timeout.cancel()
                answer(True)

        deadline = self._loop.time() + request.timeout_ms / 1000
        timeout = self._loop.call_at(deadline, answer, False)
        for name in request.payloads:
            self._participants[name].prepare(partial(on_vote, name))

    def start(self, number: int, program: Program, result: Result) -> None:
        principal = f"client:{number}" if self._mix.has_tls else None
        connections = [_Connection(principal, self._methods) for _ in range(program.connections)]
        for conn in connections:
            self._queue.on_connected(conn, conn)
        if program.has_run_before:
            self._submit(program._replace(callers=0), connections[0], Result())
        begins_s = BEGIN_S + program.begins_s
        turns = cycle(connections)
        if program.first_timeout_s:
            hurried = program._replace(timeout_s=program.first_timeout_s)
            self._loop.call_at(begins_s, self._submit, hurried, connections[0], Result())
        for _ in range(program.callers):
            self._loop.call_at(begins_s + self._rng.uniform(0, 0.03), self._submit, program, next(turns), result)
        for count in range(int(program.rate * (END_S - begins_s))):
            self._loop.call_at(begins_s + count / program.rate, self._submit, program, next(turns), result)

    def _submit(self, program: Program, conn: _Connection, result: Result) -> None:
        def on_response(response: bool | Exception) -> None:
            conn.open_requests -= 1
            now = self._loop.time()
            if response is True:
                result.committed += 1
                result.steady_commits += STEADY_S <= now < END_S
            else:
                result.failed += 1
            if program.callers and now < END_S:
                self._loop.call_later(0.001 if response is True else _BACKOFF_S, self._submit, program, conn, result)

        conn.open_requests += 1
        self._queue.on_request(conn, conn)
        payloads = dict.fromkeys(self._rng.choice(program.orders))
        request = SubmitRequest(bytes(16), payloads, round(program.timeout_s * 1000), "decided")
        try:
            conn.methods[SUBMIT.method].handle(request, conn, on_response)
        except Overloaded as error:
            on_response(error)


def run(mix: Mix) -> list[Result]:
    """Return the result of each program. It is the same in every run."""

    def fail(_: object, error: BaseException | None, message: str) -> None:
        raise AssertionError(message) from error

    def start() -> None:
        world = _World(mix, loop, rng)
        for number, program in enumerate(mix.programs):
            world.start(number, program, results[number])

    rng = random.Random(0)
    loop = SimLoop(rng, fail)
    results = [Result() for _ in mix.programs]
    loop.schedule_after(0, start)
    loop.run_until(END_S + max(each.timeout_s for each in mix.programs if each.kind == "small"))
    return results
