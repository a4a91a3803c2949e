"""Work that raftcoord owes and that is overdue: its form in reports, and its description for operators.

Work is reported by a process that does not depend on the one that should do it. The resolver reads undos, tasks and
outbox messages from the databases. A participant reports its own branches, and the nodes take over when it is down.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from typing import Annotated, Final, NamedTuple

from raftcoord.api import fields
from raftcoord.api.times import span_text

COUNT_MAX: Final = 1_000
"""A node counts the branches of a silent participant up to here. A resolver of release 0.3.0 does so for all work."""

NAMES_MAX: Final = 5
"""The functions or topics of one kind in a report. The remaining ones are added up under the name OTHERS."""
OTHERS: Final = "(others)"


class WorkKind(enum.StrEnum):
    """The values are on the wire, and labels of metrics."""

    BRANCHES = "branches"
    UNDOS = "undos"
    TASKS = "tasks"
    MESSAGES = "messages"
    UNKNOWN = "unknown"
    """The tables cannot be read, or no worker tidies them."""


class OverdueWork(NamedTuple):
    """The overdue work of one function, topic or participant.

    ``age_ms`` and ``txid``: of the oldest item. ``is_served``: a process is still trying to do it.
    """

    kind: Annotated[str, fields.REASON]
    name: Annotated[str, fields.REASON]
    items: Annotated[int, fields.COUNT]
    age_ms: Annotated[int, fields.COUNT]
    is_served: Annotated[bool, fields.FLAG]
    last_error: Annotated[str, fields.ERROR] = ""
    txid: Annotated[str, fields.PREFIX] = ""


OVERDUE: Final = fields.rows_of(OverdueWork, NAMES_MAX * len(WorkKind))


def oldest_of_each_kind(found: Iterable[OverdueWork]) -> tuple[OverdueWork, ...]:
    """A resolver's work in as many rows as fit into a report. It has no branches, which leaves room for OTHERS."""
    by_age = sorted(found, key=lambda work: -work.age_ms)
    rows = []
    for kind in WorkKind:
        its = [each for each in by_age if each.kind == kind]
        rows += its[:NAMES_MAX]
        if rest := its[NAMES_MAX:]:
            rows.append(rest[0]._replace(name=OTHERS, items=sum(each.items for each in rest)))
    return tuple(rows)


_WHAT: Final[dict[str, tuple[str, str, str]]] = {
    WorkKind.BRANCHES: ("branch", "branches", "of the participant {branch} {verb} still prepared"),
    WorkKind.UNDOS: ("undo", "undos", "of the step {name} in {branch} {verb} overdue"),
    WorkKind.TASKS: ("call", "calls", "of the task {name} in {branch} {verb} overdue"),
    WorkKind.MESSAGES: ("outbox message", "outbox messages", "of the topic {name} in {branch} {verb} not sent"),
}
_FAILING_JOB: Final = (
    "A worker retries each job that is not held.",
    "Correct the cause, and then retry, release or give up the jobs. To list them:",
    "raftcoord job ls",
)
_SLOW_JOB: Final = (
    "A worker is running this function, but it is behind or a call hangs.",
    "To list the jobs:",
    "raftcoord job ls",
)
_NO_WORKER: Final = (
    "No worker is running this function, or the workers cannot keep up.",
    "In Django, run manage.py raftcoord_worker, or send the restarted site a request. Otherwise run:",
    "raftcoord worker MODULE",
)
_ADVICE: Final[dict[tuple[str, bool], tuple[str, str, str]]] = {
    (WorkKind.BRANCHES, True): (
        "The participant keeps trying.",
        "Correct the cause. For details:",
        "raftcoord txn why {txid}",
    ),
    (WorkKind.BRANCHES, False): (
        "The participant is down or does not respond.",
        "Start it again, and then check:",
        "raftcoord txn why {txid}",
    ),
    (WorkKind.UNDOS, True): _FAILING_JOB,
    (WorkKind.UNDOS, False): _NO_WORKER,
    (WorkKind.TASKS, True): _FAILING_JOB,
    (WorkKind.TASKS, False): _NO_WORKER,
    (WorkKind.MESSAGES, True): (
        "The relay keeps trying.",
        "Check its target. To see the backlog:",
        "raftcoord outbox ls {branch}",
    ),
    (WorkKind.MESSAGES, False): (
        "No relay is running for this topic, or it cannot keep up.",
        "Check its log, or start one:",
        "raftcoord outbox run {branch} --to {name}=URL",
    ),
}


def described(branch: str, work: OverdueWork) -> tuple[str, str, str, str]:
    """The problem, its cause, the next step, and the command for it."""
    age = span_text(work.age_ms)
    error = f" Last error: {work.last_error.rstrip('.')}." if work.last_error else ""
    if work.kind == WorkKind.UNKNOWN and work.items:
        what = f"No worker has recorded the committed steps in {branch} for {age}."
        return what, "This backlog can hide overdue undos.", *_NO_WORKER[1:]
    if work.kind == WorkKind.UNKNOWN:
        return (
            f"The resolver has not been able to check the {work.name} in {branch} for {age}.",
            f"Overdue work there is not reported.{error}",
            "Grant its user SELECT on the tables rc_*, or end the lock on them. Then check:",
            "raftcoord status",
        )
    one, many, rest = _WHAT[work.kind]
    is_one = work.items == 1
    words = {"branch": branch, "name": work.name, "txid": work.txid, "verb": "is" if is_one else "are"}
    number = f"{'At least ' * (work.items == COUNT_MAX)}{work.items:,}"
    what = (
        f"{number} {one if is_one else many} {rest.format(**words)}; {'it' if is_one else 'the oldest'} is {age} old."
    )
    advice = _ADVICE[work.kind, work.is_served]
    why, todo, run = _SLOW_JOB if advice is _FAILING_JOB and not error else advice
    if work.name == OTHERS:
        words["name"] = "TOPIC"
    return what, why + error, todo, run.format(**words)
