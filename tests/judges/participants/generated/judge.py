"""Sends a program's requests to a participant, and checks these rules:

- A refused request leaves nothing.
- Every other request has the effect of ``reserve`` once, and that of ``confirm`` or ``cancel`` once.
- Each call sees the rows of every earlier call.
- A request is refused only if a plain transaction could fail too, or if its function tries to end the transaction.
- A write that raftcoord's lock timeout has prevented is stored by a retry, and a deadlock refuses no request.
"""

from collections import Counter
from contextlib import closing
from typing import Any, NamedTuple

from raftcoord._internal.env import wall_ms
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Abort, Commit, Prepare, Request
from raftcoord.participants.steps import DatabaseStep
from raftcoord.types import TxId, Vote, VoteKind
from tests.judges.participants.generated.actions import Call, Database, run
from tests.judges.participants.generated.programs import Action, Program, count_writes, flatten

LISTED_DIFFERENCE = "a savepoint has committed"
"""After a caught error has ended SQLite's transaction, RELEASE commits, as it does on a plain connection."""
_ROUNDS_MAX = 200


class Setup(NamedTuple):
    """How a program runs. ``callers`` is the number of requests that are queued together."""

    is_step: bool
    callers: int
    shares: bool = False

    def describe(self) -> str:
        kind = "saga step" if self.is_step else "participant"
        return f"{kind}, {self.callers} at a time{', shared' if self.shares else ''}"


SETUPS = tuple(Setup(is_step, *load) for is_step in (False, True) for load in ((1, False), (8, False), (8, True)))


class Finding(NamedTuple):
    rule: str
    detail: str


class Participant(DatabaseParticipant):
    trial: Trial

    def reserve(self, connection: Any, request: int) -> Any:
        return self.trial.call("reserve", connection, request)

    def confirm(self, connection: Any, request: int) -> None:
        self.trial.call("confirm", connection, request)

    def cancel(self, connection: Any, request: int) -> None:
        self.trial.call("cancel", connection, request)


class Step(DatabaseStep):
    trial: Trial

    def do(self, connection: Any, request: int) -> Any:
        return self.trial.call("reserve", connection, request)

    def undo(self, connection: Any, request: int, result: Any) -> None:
        self.trial.call("cancel", connection, request)


def judge(database: Database, program: Program, setup: Setup) -> list[Finding]:
    """Run the program, and return the rules that it has broken."""
    run(database.observer, "DELETE FROM effects")
    trial = Trial(database, program, setup)
    declared = {"share_transactions": True} if setup.shares else {}
    kind = type("Generated", (Step if setup.is_step else Participant,), {"trial": trial, **declared})
    with closing(database.adapt(kind)("generated", database.target)) as participant:
        trial.send_requests(participant)
        return trial.check()  # before the connections close, which would hide an open transaction


class Trial:
    """One run of a program. It plays the callers and the coordinator, and records the calls of the functions."""

    def __init__(self, database: Database, program: Program, setup: Setup) -> None:
        self._database = database
        self._program = program
        self._setup = setup
        self._last_calls: dict[tuple[int, str], Call] = {}
        """The last call of each function for each request, in the order in which they ran."""
        self._calls: list[Call] = []
        self._accepted: set[int] = set()
        self._unfinished: list[int] = []

    def call(self, function: str, connection: Any, request: int) -> Any:
        is_first = self._last_calls.pop((request, function), None) is None
        call = Call(request, function, has_faults=is_first and self._program.orders[request].has_faults)
        self._last_calls[request, function] = call
        self._calls.append(call)
        self._database.perform(connection, self._program.functions[function], call)
        return {"request": request} if self._program.returns_result else None

    def send_requests(self, participant: Any) -> None:
        """Each caller has one request in the queue. A request that gets no reply or fails is sent again."""
        unsent = list(range(len(self._program.orders)))
        queued: dict[int, Request] = {}
        for _ in range(_ROUNDS_MAX):
            while unsent and len(queued) < self._setup.callers:
                number = unsent.pop(0)
                queued[number] = Prepare(TxId.new(), number, wall_ms() + 60_000)
            if not queued:
                return
            numbers = {request.txid: number for number, request in queued.items()}
            for request, reply in participant.run(list(queued.values())):
                number = numbers[request.txid]
                if number in queued and type(queued[number]) is type(request):  # otherwise it answers a repeat
                    following = self._following_request(number, queued.pop(number), reply)
                    if following is not None:
                        queued[number] = following
            self._database.close_cursors()
        self._unfinished = [*queued, *unsent]

    def _following_request(self, number: int, request: Request, reply: object) -> Request | None:
        if not isinstance(request, Prepare):
            return None if reply is None else request
        if not isinstance(reply, Vote):
            return Abort(request.txid)
        if reply.kind is not VoteKind.YES:
            return None
        self._accepted.add(number)
        return Commit(request.txid) if self._program.orders[number].commits else Abort(request.txid)

    def check(self) -> list[Finding]:
        if self._unfinished:
            return [Finding("unfinished", f"requests {self._unfinished}")]
        expected = self._expected_rows()
        return self._check_rows(expected) or [*self._check_reads(expected), *self._check_refusals()]

    def _expected_rows(self) -> dict[tuple[int, str], int]:
        """Return the number of rows for each call that must have taken effect."""
        expected = {}
        for number in self._accepted:
            functions = ["reserve"]
            if not self._program.orders[number].commits:
                functions.append("cancel")
            elif not self._setup.is_step:
                functions.append("confirm")
            for name in functions:
                expected[number, name] = count_writes(self._program.functions[name])
        return expected

    def _check_rows(self, expected: dict[tuple[int, str], int]) -> list[Finding]:
        stored = Counter(map(tuple, run(self._database.observer, "SELECT request, name FROM effects")))
        findings = []
        for number, name in sorted({*stored, *expected}):
            found = stored[number, name]
            wanted = expected.get((number, name), 0)
            if found == wanted:
                continue
            rule = "effect not once" if number in self._accepted else "refused request left rows"
            if any(each.has_committed and (each.request, each.function) == (number, name) for each in self._calls):
                rule = LISTED_DIFFERENCE
            findings.append(Finding(rule, f"{name} of request {number} stored {found} rows, not {wanted}"))
        return sorted(findings, key=lambda each: each.rule == LISTED_DIFFERENCE)

    def _check_reads(self, expected: dict[tuple[int, str], int]) -> list[Finding]:
        findings = []
        earlier = 0
        for key, call in self._last_calls.items():
            if key not in expected:
                continue
            for action, count in call.seen:
                is_listed_difference = self._setup.shares and action is Action.READ_ELSEWHERE
                if count != earlier and not is_listed_difference:
                    detail = f"{call.function} of request {call.request} {action} {count} of {earlier} earlier rows"
                    findings.append(Finding("earlier request not seen", detail))
            earlier += expected[key]
        return findings

    def _check_refusals(self) -> list[Finding]:
        can_fail = any(map(self._database.is_fatal, flatten(self._program.functions["reserve"])))
        return [
            Finding("needless refusal", f"request {number}")
            for number, order in enumerate(self._program.orders)
            if number not in self._accepted and not (order.has_faults and can_fail)
        ]
