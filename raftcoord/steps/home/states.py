"""The state machine of steps and tasks. This module performs no I/O.

    a step    open -> committed, or refused
              open -> undoing -> undone
                      undoing -> recheck -> undoing, or not-called
    a task    waiting -> done, or refused
    both      unfinished -> held -> unfinished
              unfinished or held -> given-up

The column ``owner`` refines the state:

    the row's txid    the undo was never tried, and waits until ``due_ms`` for the transaction or a retry
    in-line           the undo was never tried, and waits only for the later steps
    a lease           a try runs until ``due_ms``: 16 hex digits, and one "!" for each expired lease in a row
    (empty)           the job waits for its next try; in a held row, no automatic action is safe
    operator          an operator has allowed one try, even with an expired key
    paused            held; a release makes it undoing or waiting
    paused-recheck    held; a release makes it recheck
    paused-open       held; a release makes it open, because no claim has shown its outcome

Two timestamps are also flags. ``settled_ms`` is 0 after a repeat with an expired key. A failed row whose ``due_ms``
equals its ``changed_ms`` was retried by an operator.

Stored rows have this encoding, so it must not change. Other modules read it through the properties of ``Job``
and the SQL conditions here, and change it through the table ``Transition``.
"""

import enum
import secrets
from collections.abc import Mapping
from typing import Final, NamedTuple

Value = str | int | None

ALL_BRANCHES: Final = "*"
"""The ``branches`` value for a task whose transaction has joined services. Only the ledger has the full list."""

UNINDEXED_STATE: Final = "LOWER(state)"
"""An expression that keeps the planner from using the state index.

At the start of an outage, the statistics show no unfinished rows. A single-row query could then choose that index and
scan the whole backlog.
"""


class JobState(enum.StrEnum):
    """The state of a step or a task. The values are stored: never change them."""

    OPEN = "open"
    """The outcome of the step's transaction is not recorded in this row yet. A retry can take the step over."""
    UNDOING = "undoing"
    """The step must be undone."""
    RECHECK = "recheck"
    """The step's look-up found no call. It is repeated later, because the call may still arrive at the provider."""
    WAITING = "waiting"
    """The task must run."""
    HELD = "held"
    """The job is on hold until an operator acts."""
    COMMITTED = "committed"
    UNDONE = "undone"
    REFUSED = "refused"
    """The step or task raised Refused."""
    NOT_CALLED = "not-called"
    DONE = "done"
    GIVEN_UP = "given-up"
    """An operator has cancelled all further attempts."""


UNFINISHED: Final = (JobState.OPEN, JobState.UNDOING, JobState.RECHECK, JobState.WAITING)
PENDING: Final = (*UNFINISHED, JobState.HELD)
FINISHED: Final = tuple(state for state in JobState if state not in PENDING)


def where_state(*states: JobState) -> str:
    """Return a SQL condition that matches ``states`` without using the state index, for lookups by id."""
    listed = ", ".join(f"'{each}'" for each in states)
    return f"{UNINDEXED_STATE} IN ({listed})"


# -- the encoding ------------------------------------------------------------------------------------------------------

_QUEUED_OWNER: Final = "in-line"
_FORCED_OWNER: Final = "operator"
_PAUSED: Final = "paused"
_PAUSED_RECHECK: Final = "paused-recheck"
_PAUSED_OPEN: Final = "paused-open"
_LEASE_LENGTHS: Final = range(16, 32)
"""The ``owner`` lengths that identify a lease token. Txids are longer, and all other owners must be shorter."""
_CALLED_TWICE: Final = 0

HAS_LEASE: Final = f"LENGTH(owner) BETWEEN {_LEASE_LENGTHS[0]} AND {_LEASE_LENGTHS[-1]}"
IS_ACTIVE: Final = "state <> 'open' AND (state <> 'recheck' OR owner <> '')"
"""The SQL condition for pending rows that are waiting neither for their transaction nor for their next lookup."""
_UNTRIED: Final = f"owner IN (txid, '{_QUEUED_OWNER}')"
_CAN_RECORD_RESULT: Final = "state <> 'held' OR owner <> ''"
"""The SQL condition for rows that accept an attempt's result.

This includes rows that an operator held during the attempt.
"""
_IS_RESUMABLE: Final = "state IN ('recheck', 'not-called') OR (state = 'held' AND owner = '')"
"""The SQL condition for steps whose undo resumes if their result arrives late. Operator holds are excluded."""

_HELD_OWNER: Final = (
    f"CASE WHEN state = 'open' THEN '{_PAUSED_OPEN}' WHEN {_UNTRIED} THEN owner "
    f"WHEN state = 'recheck' THEN '{_PAUSED_RECHECK}' ELSE '{_PAUSED}' END"
)
_JITTERED_NOW: Final = "{now} - (at_ms & 1023)"
"""Spreads ``due_ms`` over the last second, because workers are slow to read many rows with the same value."""
_NO_OWNER: Final = "owner = ''"
_END_LEASE: Final = f"owner = CASE WHEN state = 'held' THEN '{_PAUSED}' ELSE '' END"
_CLEAR_HOLD: Final = "last_error = CASE WHEN failures > 0 THEN last_error END"
_RELEASE_ASSIGNMENTS: Final = (_CLEAR_HOLD, f"due_ms = {_JITTERED_NOW}")
_FINISH_ASSIGNMENTS: Final = (_NO_OWNER, "arguments = NULL", "changed_ms = {now}")

CANCELLED: Final[Mapping[str, Value]] = {"state": JobState.NOT_CALLED, "arguments": None, "due_ms": 0}
"""The column values that cancel a task rolled back inside its transaction. A worker later deletes the row."""


def first_owner(state: JobState, txid: str) -> str:
    """Return the initial ``owner`` of a new job row: ``txid`` for an open step, and "" otherwise."""
    return txid if state is JobState.OPEN else ""


def new_lease(deaths: int = 0) -> str:
    """Return a new lease token that encodes ``deaths`` consecutive expired leases."""
    return secrets.token_hex(8) + "!" * deaths


class Stage(enum.IntEnum):
    """Why a row is due."""

    FIRST = 0
    """The job has never failed, or an operator has reset its backoff."""
    REPEAT = 1
    EXPIRED = 2
    """The job's lease has expired."""

    @property
    def condition(self) -> str:
        return f"{STAGE} = {self}"


STAGE: Final = (
    f"CASE WHEN {HAS_LEASE} THEN {Stage.EXPIRED} "
    f"WHEN failures > 0 AND due_ms > changed_ms THEN {Stage.REPEAT} ELSE {Stage.FIRST} END"
)

# -- the transitions ---------------------------------------------------------------------------------------------------


class Rule(NamedTuple):
    """The UPDATE statement for a transition. ``{now}`` is a placeholder for the database's time."""

    before: tuple[JobState, ...]
    after: JobState | None = None
    """The new state, or None to keep the current state. For steps, WAITING means UNDOING."""
    sets: tuple[str, ...] = ()
    only: str = "1 = 1"
    """An extra condition for the whole update."""
    when: str = ""
    """An extra condition for the state change only."""


_OPEN: Final = (JobState.OPEN,)
_HELD: Final = (JobState.HELD,)


@enum.unique
class Transition(enum.Enum):
    """A job's state transitions. The caller selects the rows, and supplies values such as a time or an error."""

    # By the step's request
    RESTART_GRACE = Rule(_OPEN, sets=("owner = txid", "last_error = NULL", "changed_ms = 0"))
    TAKE_OVER = Rule(_OPEN)
    """The caller supplies the retry's txid, which is also the owner."""
    SUPERSEDE = Rule(_OPEN, JobState.UNDOING, (f"owner = '{_QUEUED_OWNER}'",))
    SUPERSEDE_RUNNING = Rule(_OPEN, JobState.UNDOING)
    """The step keeps its grace period, because a retry would overlap the running call."""
    REFUSE = Rule(UNFINISHED, JobState.REFUSED, _FINISH_ASSIGNMENTS, only="result IS NULL")
    STORE_LATE_RESULT = Rule(
        (*PENDING, JobState.NOT_CALLED),
        JobState.UNDOING,
        (
            f"due_ms = CASE WHEN {_IS_RESUMABLE} THEN {{now}} ELSE due_ms END",
            f"owner = CASE WHEN {_IS_RESUMABLE} THEN '{_QUEUED_OWNER}' "
            f"WHEN owner = '{_PAUSED_RECHECK}' THEN txid ELSE owner END",
        ),
        only="result IS NULL",
        # MariaDB has already assigned due_ms and owner when it evaluates this.
        when=f"{_IS_RESUMABLE} OR (state = 'held' AND owner = '{_QUEUED_OWNER}' AND due_ms = {{now}})",
    )

    # After the step's claim has shown the outcome
    COMMIT = Rule(_OPEN + _HELD, JobState.COMMITTED, (*_FINISH_ASSIGNMENTS, "last_error = NULL"))
    ABORT = Rule(
        _OPEN + _HELD,
        JobState.UNDOING,
        (f"owner = CASE WHEN owner = '{_PAUSED_OPEN}' THEN '{_QUEUED_OWNER}' ELSE owner END",),
        when="state = 'open'",
    )

    # By the worker or program that tries the job
    WAIT_IN_LINE = Rule(UNFINISHED, sets=(f"owner = '{_QUEUED_OWNER}'",))
    LEASE = Rule(UNFINISHED)
    LEASE_FIRST_UNDO = Rule(UNFINISHED, JobState.UNDOING, ("changed_ms = {now}", "last_error = NULL"))
    """For both lease transitions, the caller supplies an owner from ``new_lease``."""
    RENEW = Rule(PENDING, only=_CAN_RECORD_RESULT)
    REPEAT_EXPIRED_KEY = Rule(PENDING, sets=(f"settled_ms = {_CALLED_TWICE}",))
    SEND_UNDO = Rule(UNFINISHED, JobState.UNDOING)
    FIND_NOTHING = Rule(
        UNFINISHED, JobState.RECHECK, (_NO_OWNER, "failures = 0", "last_error = NULL"), only="result IS NULL"
    )
    END_LOOKUPS = Rule(UNFINISHED, JobState.NOT_CALLED, _FINISH_ASSIGNMENTS, only="result IS NULL")
    GIVE_BACK = Rule(PENDING, sets=("due_ms = at_ms", _END_LEASE), only=_CAN_RECORD_RESULT)
    END_TRY = Rule(PENDING, sets=(_END_LEASE,), only=_CAN_RECORD_RESULT)
    FINISH = Rule(PENDING, sets=_FINISH_ASSIGNMENTS, only=_CAN_RECORD_RESULT)
    """The caller supplies the final state."""
    HOLD_UNSAFE = Rule(PENDING, JobState.HELD, (_NO_OWNER,), only=_CAN_RECORD_RESULT)
    HOLD_RESTORED = Rule(UNFINISHED, JobState.HELD, (f"owner = {_HELD_OWNER}",))

    # By an operator
    RETRY = Rule(
        UNFINISHED,
        # Both move to the present, because workers rarely poll for rows that were due long ago.
        sets=(
            f"due_ms = {_JITTERED_NOW}",
            f"changed_ms = CASE WHEN failures > 0 THEN {_JITTERED_NOW} ELSE changed_ms END",
        ),
        only="owner = '' AND (failures > 0 OR state = 'recheck')",
    )
    HOLD = Rule(
        UNFINISHED,
        JobState.HELD,
        (
            f"owner = CASE WHEN {HAS_LEASE} THEN owner ELSE {_HELD_OWNER} END",
            "last_error = COALESCE(last_error, 'an operator has held it')",
        ),
    )
    RELEASE_OPEN = Rule(
        _HELD,
        JobState.OPEN,
        (*_RELEASE_ASSIGNMENTS, "owner = txid", "changed_ms = 0"),
        only=f"owner = '{_PAUSED_OPEN}'",
    )
    """Reopens the step, so that a worker checks it against the ledger before claiming it."""
    RELEASE_NOT_DUE = Rule(
        _HELD, JobState.WAITING, (_CLEAR_HOLD,), only=f"({HAS_LEASE} OR {_UNTRIED}) AND due_ms > {{now}}"
    )
    RELEASE_UNTRIED = Rule(_HELD, JobState.WAITING, _RELEASE_ASSIGNMENTS, only=_UNTRIED)
    RELEASE_RECHECK = Rule(
        _HELD, JobState.RECHECK, (*_RELEASE_ASSIGNMENTS, _NO_OWNER), only=f"owner = '{_PAUSED_RECHECK}'"
    )
    RELEASE = Rule(_HELD, JobState.WAITING, (*_RELEASE_ASSIGNMENTS, _NO_OWNER))
    RELEASE_FORCED = Rule(_HELD, JobState.UNDOING, (*_RELEASE_ASSIGNMENTS, f"owner = '{_FORCED_OWNER}'"))
    GIVE_UP_IDLE = Rule(PENDING, JobState.GIVEN_UP, _FINISH_ASSIGNMENTS, only=f"NOT ({HAS_LEASE})")
    GIVE_UP = Rule(PENDING, JobState.GIVEN_UP, _FINISH_ASSIGNMENTS)

    def sql(self, rows: str, now_ms: int, *, is_step: bool) -> list[str]:
        """Return the SQL for this transition as a list: the WHERE condition, followed by the SET assignments.

        ``rows`` is the SQL condition that selects the jobs. It must filter by id or request.
        """
        rule: Rule = self.value
        sets = list(rule.sets)
        if after := JobState.UNDOING if is_step and rule.after is JobState.WAITING else rule.after:
            # Assign the state last, because MariaDB would use the new value in later assignments.
            sets.append(
                f"state = CASE WHEN {rule.when} THEN '{after}' ELSE state END" if rule.when else f"state = '{after}'"
            )
        only, *sets = (each.format(now=now_ms) for each in (rule.only, *sets))
        return [f"{rows} AND {where_state(*rule.before)} AND ({only})", *sets]


def release_transitions(*, is_forced: bool) -> tuple[Transition, ...]:
    """Return the transitions that release jobs from a hold, in the order in which they must be applied.

    Together, the transitions cover every kind of held job.
    """
    return (
        Transition.RELEASE_OPEN,
        Transition.RELEASE_NOT_DUE,
        Transition.RELEASE_UNTRIED,
        Transition.RELEASE_RECHECK,
        Transition.RELEASE_FORCED if is_forced else Transition.RELEASE,
    )


# -- the row -----------------------------------------------------------------------------------------------------------

_COMMON_COLUMNS: Final = (
    "id, request_key, scope, name, arguments, state, owner, txid, at_ms, due_ms, failures, last_error, changed_ms, "
    "source"
)
WITHOUT_VALUES: Final = _COMMON_COLUMNS.replace("arguments", "NULL")
IS_DUMPED: Final = "is_dumped"
TASK_COLUMNS: Final = f"{_COMMON_COLUMNS}, origin, {IS_DUMPED}, context, branches"
STEP_COLUMNS: Final = (
    f"{_COMMON_COLUMNS}, origin, {IS_DUMPED}, context, NULL, number, digest, result, settled_ms, follows, undo_ms"
)


class RequestId(NamedTuple):
    """Identifies a request. All attempts of the request have the same id.

    If the request has no idempotency key, ``key`` is "" and ``scope`` is random.
    """

    key: str
    scope: str

    def columns(self) -> dict[str, Value]:
        return {"request_key": self.key, "scope": self.scope}


class Job(NamedTuple):
    """A row of the step or task table.

    ``id`` is also the job's idempotency key, and ``txid`` is the last attempt that ran or scheduled it. ``arguments``
    and ``result`` are erased when the job finishes. The fields from ``number`` onward apply only to steps.
    """

    id: str
    request_key: str
    scope: str
    name: str
    arguments: str | None
    state: JobState
    owner: str
    txid: str
    at_ms: int
    due_ms: int
    failures: int
    last_error: str | None
    changed_ms: int = 0
    """The time of the last failure or `job retry`, the completion, or the first undo attempt."""
    source: str | None = None
    """Distinguishes the job's function from others with the same name."""
    origin: str | None = None
    is_dumped: int = 0
    """1 if the row was restored from a dump. See origin.py for this field and ``origin``."""
    context: str | None = None
    """The serialized ``job_context`` values."""
    branches: str | None = None
    """The other databases in a task's transaction, separated by spaces, or ALL_BRANCHES."""
    number: int = 0
    """The step's sequence number within its request."""
    digest: str = ""
    """A hash of the arguments. It finds the similar steps whose result a lookup could mistake for this one's."""
    result: str | None = None
    settled_ms: int = 0
    """The earliest time at which an empty lookup can be treated as final. The key must also have expired."""
    follows: int | None = None
    """The highest number among the steps that had ended when this one began, or 0."""
    undo_ms: int | None = None
    """When the undo's idempotency key was first used."""

    @property
    def request(self) -> RequestId:
        return RequestId(self.request_key, self.scope)

    @property
    def was_tried(self) -> bool:
        """Whether the undo of this step was ever leased."""
        return self.owner not in (self.txid, _QUEUED_OWNER)

    @property
    def has_only_failed(self) -> bool:
        """Whether every call of the step has failed without returning a result."""
        return self.result is None and self.undo_ms is None and self.failures > self.expired_lease_count

    @property
    def expired_lease_count(self) -> int:
        """The number of consecutive expired leases before the current one."""
        return self.owner.count("!")

    @property
    def is_pending(self) -> bool:
        return self.state not in FINISHED

    @property
    def is_paused(self) -> bool:
        """Whether an operator has put the job on hold, and nothing else prevents it from running."""
        return self.state is JobState.HELD and self.owner not in ("", _PAUSED_RECHECK)

    @property
    def was_held_open(self) -> bool:
        """Whether the step was held before its transaction's outcome was known."""
        return self.state is JobState.HELD and self.owner == _PAUSED_OPEN

    @property
    def has_lease(self) -> bool:
        """Whether a worker has leased the job and has not yet recorded how the attempt ended.

        An expired lease also counts, because the job may still be running.
        """
        return len(self.owner) in _LEASE_LENGTHS

    @property
    def is_queued(self) -> bool:
        """Whether the step is ready for its first undo attempt as soon as the later steps have been undone."""
        return self.owner == _QUEUED_OWNER

    @property
    def is_forced(self) -> bool:
        """Whether an operator has authorized the next attempt, even with an expired key."""
        return self.owner == _FORCED_OWNER

    @property
    def needs_operator(self) -> bool:
        """Whether raftcoord held the job because no automatic action is safe."""
        return self.state is JobState.HELD and not self.owner

    @property
    def is_unproven(self) -> bool:
        """Whether the step is held because the record of its commit may be lost."""
        return self.needs_operator and not self.failures

    @property
    def was_called_twice(self) -> bool:
        """Whether the step was repeated after its key had expired. The row must be loaded with ``has_values=True``."""
        return self.settled_ms == _CALLED_TWICE

    def is_in_grace_period(self, now_ms: int) -> bool:
        """Return whether the step's undo is still delayed, so that its transaction or a retry can commit.

        This applies only to a step whose undo has not been attempted yet.
        """
        return not self.is_queued and self.due_ms > now_ms

    def is_leased(self, now_ms: int) -> bool:
        return self.has_lease and self.due_ms > now_ms

    def came_after(self, other: Job) -> bool:
        """Return whether this step may depend on ``other``."""
        return other.number < self.number if self.follows is None else other.number <= self.follows

    def to_row(self, *, is_step: bool) -> dict[str, Value]:
        """Return the values to insert for this job, keyed by column name."""
        names = (STEP_COLUMNS if is_step else TASK_COLUMNS).split(", ")
        return {name: getattr(self, name) for name in names if name not in ("NULL", IS_DUMPED)}
