"""Runs a mix against the real ``ClientLimits``, ``RpcEndpoint``, ``Dispatcher`` and ``HeldPrepares``.

The connections and the participants' functions are models, and a decision takes no time.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from typing import Any, Final

from raftcoord.api.messages.client_tags import make_client_tag
from raftcoord.api.operations import SUBMIT, SubmitRequest
from raftcoord.errors import Overloaded
from raftcoord.limits import ConnectionBounds, NodeBounds
from raftcoord.node.handlers.requests import OperationHandler
from raftcoord.node.rpc.client_limits import ClientLimits
from raftcoord.node.rpc.port import RpcEndpoint
from raftcoord.node.timers import TimerQueue
from raftcoord.participants.interface import Commit, Prepare, Request
from raftcoord.participants.interface.queue_order import SILENCE_S, BranchClients, HeldPrepares
from raftcoord.participants.managed.dispatch import Dispatcher, RequestSource
from raftcoord.rpc.connection import OnReply
from raftcoord.tools.sim.world.loop import SimLoop
from raftcoord.types import TxId, Verdict, VoteKind
from tests.judges.client_mixes.generator import Mix, Program, Service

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
    """The attributes of a client's connection and of its caller that the node uses."""

    bounds = ConnectionBounds()
    request_kib = 1

    def __init__(self, principal: str | None, peername: str, methods: dict[str, OperationHandler]) -> None:
        self.principal = principal
        self.peername = peername
        self.client_tag = make_client_tag(principal or peername)
        self.methods = methods
        self.open_requests = 0


class _Participant:
    """The node's connection to a participant, and that participant's threads."""

    is_backlogged = False

    def __init__(self, service: Service, loop: SimLoop, rng: random.Random) -> None:
        self._service = service
        self._loop = loop
        self._rng = rng
        self._on_reply: dict[int, OnReply] = {}  # keyed by id(request)
        self._clients = BranchClients()
        self._source = RequestSource(lambda request: [(request, None)])
        self._source.get_client = self._clients.get
        self._dispatcher = Dispatcher(self, service.threads)

    @property
    def open_calls(self) -> int:
        return len(self._on_reply)

    def call(self, method: str, params: list[Any], on_reply: OnReply) -> None:
        txid = params[0]
        request = Prepare(txid, None, 0) if method == "prepare" else Commit(txid)
        if method == "prepare":
            self._clients.add(txid, params[-1])
        self._on_reply[id(request)] = on_reply
        self._dispatcher.submit(self._source, [request])

    def submit(self, run: Callable[..., None], source: RequestSource, request: Request, is_retry: bool) -> None:
        """Act as the dispatcher's executor."""
        takes_s = self._service.work_s if isinstance(request, Prepare) else self._service.outcome_s
        self._loop.call_later(takes_s * self._rng.uniform(0.9, 1.1), self._end, partial(run, source, request, is_retry))

    def _end(self, run: Callable[[], None]) -> None:
        run()
        for request, _ in self._dispatcher.collect(self._source):
            self._on_reply.pop(id(request))(None, [int(VoteKind.YES), ""] if isinstance(request, Prepare) else True)


class _DeferringParticipant(_Participant):
    """Its queue ignores the clients, so the worker's limit is in front of it."""

    def __init__(self, service: Service, loop: SimLoop, rng: random.Random) -> None:
        super().__init__(service, loop, rng)
        self._source.get_client = None
        self._held = HeldPrepares[tuple[list[Any], OnReply]]()
        self._unanswered: dict[TxId, int] = {}
        self._is_release_due = False
        self._release_regularly()

    @property
    def open_calls(self) -> int:
        return super().open_calls + self._held.count

    def call(self, method: str, params: list[Any], on_reply: OnReply) -> None:
        assert method == "prepare", "this model has no slow outcomes"
        _, _, timeout_ms, _, client = params
        now = self._loop.time()
        if client != self._held.last_client:
            self._held.record_client(client, now)
        self._held.add(client, (params, on_reply), now, timeout_ms / 1000)
        self._release_soon()

    def _release_regularly(self) -> None:
        self._release_soon()
        self._loop.call_later(SILENCE_S, self._release_regularly)

    def _release_soon(self) -> None:
        if not self._is_release_due:
            self._is_release_due = True
            self._loop.call_later(0.0005, self._release)

    def _release(self) -> None:
        self._is_release_due = False
        for params, on_reply in self._held.release(self._unanswered.values(), self._loop.time()):
            self._unanswered[params[0]] = params[-1]
            super().call("prepare", params, partial(self._answer, params[0], on_reply))

    def _answer(self, txid: TxId, on_reply: OnReply, *reply: Any) -> None:
        del self._unanswered[txid]
        self._held.record_answer(self._loop.time())
        self._release_soon()
        on_reply(*reply)


class _World:
    def __init__(self, mix: Mix, loop: SimLoop, rng: random.Random) -> None:
        self._mix = mix
        self._loop = loop
        self._rng = rng
        self._endpoints = {
            name: RpcEndpoint(
                (_DeferringParticipant if each.defers else _Participant)(each, loop, rng), NodeBounds.prepares_open_max
            )
            for name, each in mix.services.items()
        }
        self._methods = {SUBMIT.method: OperationHandler(SUBMIT, self._coordinate)}
        self._limits = ClientLimits(TimerQueue(), NodeBounds(), lambda: 0)

    def _coordinate(self, request: SubmitRequest, caller: _Connection, answer: Callable[[bool], None]) -> None:
        """Answer True when all participants have voted, or False at the timeout."""
        endpoints = {name: self._endpoints[name] for name in request.payloads}
        if any(each.is_busy_for(caller.client_tag) for each in endpoints.values()):
            raise Overloaded("a participant has too many open requests")
        missing = set(endpoints)

        def decide(verdict: Verdict) -> None:
            for name, endpoint in endpoints.items():
                if self._mix.services[name].outcome_s:  # the others would only slow down the simulation
                    endpoint.finish(request.txid, verdict, lambda _: None, is_conditional=False)
            answer(verdict is Verdict.COMMIT)

        def on_vote(name: str, _: object) -> None:
            missing.remove(name)
            if not missing and self._loop.time() < deadline:
                timeout.cancel()
                decide(Verdict.COMMIT)

        deadline = self._loop.time() + request.timeout_ms / 1000
        timeout = self._loop.call_at(deadline, decide, Verdict.ABORT)
        for name, endpoint in endpoints.items():
            endpoint.prepare(request.txid, None, request.timeout_ms, partial(on_vote, name), False, caller.client_tag)

    def start(self, number: int, program: Program, result: Result) -> None:
        principal = f"client:{number}" if self._mix.has_tls else None
        connections = [_Connection(principal, f"{number}:{port}", self._methods) for port in range(program.connections)]
        for conn in connections:
            self._limits.on_connected(conn, conn)
        if program.has_run_before:
            self._submit(program._replace(callers=0), connections[0], Result())
        begins_s = BEGIN_S + program.begins_s
        turns = cycle(connections)
        if program.first_timeout_s:
            hurried = program._replace(timeout_s=program.first_timeout_s)
            self._loop.call_at(begins_s, self._submit, hurried, connections[0], Result())
        for _ in range(program.callers):
            self._loop.call_at(begins_s + self._rng.uniform(0, 0.03), self._submit, program, next(turns), result)
        for sent in range(int(program.rate * (END_S - begins_s))):
            self._loop.call_at(begins_s + sent / program.rate, self._submit, program, next(turns), result)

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
        self._limits.on_request(conn, conn)
        payloads = dict.fromkeys(self._rng.choice(program.orders))
        txid = TxId.new()
        request = SubmitRequest(txid, payloads, round(program.timeout_s * 1000), "decided")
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
