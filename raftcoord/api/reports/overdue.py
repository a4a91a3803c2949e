"""The report format and operator messages for overdue work.

Overdue work is reported independently of the process that should perform it. The resolver reads undos, tasks and outbox
messages from the databases. A participant reports its own branches, and the nodes take over when it is down.
"""

import enum
from collections.abc import Iterable
from typing import Annotated, Final, NamedTuple

from raftcoord.api import fields
from raftcoord.api.reports.times import format_duration
from raftcoord.core.participant import FAILING_OUTCOME_ADVICE

COUNT_MAX: Final = 1_000
"""The maximum branch count that a node reports for an unresponsive participant."""

NAMES_MAX: Final = 5
"""The maximum number of functions or topics per kind in a report. The rest are summed under OTHERS."""
OTHERS: Final = "(others)"


class WorkKind(enum.StrEnum):
    """The type of overdue work. The values are used on the wire and as metric labels."""

    BRANCHES = "branches"
    UNDOS = "undos"
    TASKS = "tasks"
    MESSAGES = "messages"
    UNKNOWN = "unknown"
    """The tables are unreadable, or no worker is cleaning them up."""


class OverdueWork(NamedTuple):
    """The overdue work of one function, topic or participant.

    ``age_ms`` and ``txid`` describe the oldest item. ``is_served`` is true if a process is still attempting the work.
    """

    kind: Annotated[str, fields.REASON]
    name: Annotated[str, fields.REASON]
    items: Annotated[int, fields.COUNT]
    age_ms: Annotated[int, fields.COUNT]
    is_served: Annotated[bool, fields.FLAG]
    last_error: Annotated[str, fields.ERROR] = ""
    txid: Annotated[str, fields.PREFIX] = ""


OVERDUE: Final = fields.make_rows_field(OverdueWork, NAMES_MAX * len(WorkKind))


def limit_report_rows(found: Iterable[OverdueWork]) -> tuple[OverdueWork, ...]:
    """Keep the oldest NAMES_MAX rows of each kind, and merge the rest of that kind into a row named OTHERS.

    A report's size limit allows for NAMES_MAX rows per kind. The OTHERS rows still fit, because resolvers never use the
    share for the BRANCHES kind.
    """
    by_age = sorted(found, key=lambda work: -work.age_ms)
    rows = []
    for kind in WorkKind:
        its = [each for each in by_age if each.kind == kind]
        rows += its[:NAMES_MAX]
        if rest := its[NAMES_MAX:]:
            rows.append(rest[0]._replace(name=OTHERS, items=sum(each.items for each in rest)))
    return tuple(rows)


_MESSAGE_TEMPLATES: Final[dict[str, tuple[str, str, str]]] = {
    WorkKind.BRANCHES: ("branch", "branches", "of the participant {branch} {verb} still prepared"),
    WorkKind.UNDOS: ("undo", "undos", "of the step {name} in {branch} {verb} overdue"),
    WorkKind.TASKS: ("call", "calls", "of the task {name} in {branch} {verb} overdue"),
    WorkKind.MESSAGES: ("outbox message", "outbox messages", "of the topic {name} in {branch} {verb} not sent"),
}
_FAILING_JOB_ADVICE: Final = (
    "If a worker is running, it retries each job that is not held.",
    "Correct the cause, and then retry, release or give up the jobs. To list them:",
    "raftcoord job ls",
)
_SLOW_JOB_ADVICE: Final = (
    "A worker is running this function, but it is behind or a call hangs.",
    "To list the jobs:",
    "raftcoord job ls",
)
_NO_WORKER_ADVICE: Final = (
    "No worker is running this function, or the workers cannot keep up.",
    "In Django, run manage.py raftcoord_worker, or send the restarted site a request. Otherwise run:",
    "raftcoord worker MODULE",
)
_RECOVERED_ADVICE: Final = (
    "The transaction predates a recovery of the cluster, so its decision may be lost.",
    "Run the audit with every participant. If it does not list the transaction, use `raftcoord txn why`. To audit:",
    "raftcoord doctor --audit {sources}",
)
_PAYLOADS_HINT: Final = "`raftcoord participant prepared {branch}` lists the payloads"
_STORED_PAYLOADS_HINT: Final = "`raftcoord participant prepared {branch}=URL` reads the payloads from its store"
_ADVICE: Final[dict[tuple[str, bool], tuple[str, str, str]]] = {
    (WorkKind.BRANCHES, True): (
        "The participant keeps trying.",
        f"Correct the cause, so that a retry can finish the branch. {FAILING_OUTCOME_ADVICE}. "
        f"{_PAYLOADS_HINT}. For details:",
        "raftcoord txn why {txid}",
    ),
    (WorkKind.BRANCHES, False): (
        "The participant is down or does not respond.",
        f"{_STORED_PAYLOADS_HINT}. Start the participant again, and then check:",
        "raftcoord txn why {txid}",
    ),
    (WorkKind.UNDOS, True): _FAILING_JOB_ADVICE,
    (WorkKind.UNDOS, False): _NO_WORKER_ADVICE,
    (WorkKind.TASKS, True): _FAILING_JOB_ADVICE,
    (WorkKind.TASKS, False): _NO_WORKER_ADVICE,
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


def describe_overdue_work(
    branch: str, work: OverdueWork, lost_until_ms: int, participants: Iterable[str]
) -> tuple[str, str, str, str]:
    """Return the problem, its cause, the recommended action, and the command to run.

    ``lost_until_ms`` is the time before which a recovery may have lost decisions, or 0. A suggested audit names all
    ``participants``, because any of them may have the only record of a commit.
    """
    age = format_duration(work.age_ms)
    error = f" Last error: {work.last_error.rstrip('.')}." if work.last_error else ""
    if work.kind == WorkKind.UNKNOWN and work.items:
        what = f"No worker has recorded the committed steps in {branch} for {age}."
        return what, "This backlog can hide overdue undos.", *_NO_WORKER_ADVICE[1:]
    if work.kind == WorkKind.UNKNOWN:
        return (
            f"The resolver has not been able to check the {work.name} in {branch} for {age}.",
            f"Overdue work there is not reported.{error}",
            "Remove that cause. Its user needs SELECT on the tables rc_*, and a lock on them must end. Then check:",
            "raftcoord status",
        )
    one, many, rest = _MESSAGE_TEMPLATES[work.kind]
    is_one = work.items == 1
    words = {"branch": branch, "name": work.name, "txid": work.txid, "verb": "is" if is_one else "are"}
    number = f"{'At least ' * (work.items == COUNT_MAX)}{work.items:,}"
    what = (
        f"{number} {one if is_one else many} {rest.format(**words)}; {'it' if is_one else 'the oldest'} is {age} old."
    )
    advice = _ADVICE[work.kind, work.is_served]
    may_be_lost = bool(work.txid) and work.txid < f"{lost_until_ms:012x}"  # a txid begins with its time
    if work.kind == WorkKind.BRANCHES and work.is_served and may_be_lost:
        advice = _RECOVERED_ADVICE
        words["sources"] = " ".join(f"--participant {name}=URL" for name in sorted({branch, *participants}))
    why, todo, run = _SLOW_JOB_ADVICE if advice is _FAILING_JOB_ADVICE and not error else advice
    if work.name == OTHERS:
        words["name"] = "TOPIC"
    return what, why + error, todo.format(**words), run.format(**words)
