"""Each transition, applied to a stored row in each state."""

import re
from pathlib import Path

from raftcoord.steps.home import states
from raftcoord.steps.home.states import Job, JobState, Transition
from tests.steps.shop import EACH, Shop

TXID, LEASE = "a" * 32, "b" * 16 + "!"
OWNERS = {"txid": TXID, "lease": LEASE}

# A row is written as state/owner, with the stored words.
OPEN = "open/txid open/in-line"
UNTRIED = "undoing/txid undoing/in-line"
LEASED = "undoing/lease recheck/lease"
UNFINISHED = f"{OPEN} {UNTRIED} {LEASED} undoing/ undoing/operator recheck/"
PAUSED = "held/txid held/in-line held/paused held/paused-open held/paused-recheck"
HELD = f"{PAUSED} held/lease held/"
CAN_END = f"{UNFINISHED} {PAUSED} held/lease"
ROWS = f"{UNFINISHED} {HELD} committed/ undone/ refused/ not-called/ given-up/".split()

ENDS_LEASE = {UNFINISHED: "*/", f"{PAUSED} held/lease": "held/paused"}
HOLDS = {
    UNFINISHED: "held/paused",
    OPEN: "held/paused-open",
    UNTRIED: "held/*",
    "recheck/ recheck/lease": "held/paused-recheck",
}
EXPECTED = {
    "RESTART_GRACE": {OPEN: "open/txid"},
    "TAKE_OVER": {OPEN: "*/*"},
    "SUPERSEDE": {OPEN: "undoing/in-line"},
    "SUPERSEDE_RUNNING": {OPEN: "undoing/*"},
    "REFUSE": {UNFINISHED: "refused/"},
    "STORE_LATE_RESULT": {
        CAN_END: "*/*",
        "recheck/ recheck/lease not-called/ held/": "undoing/in-line",
        "held/paused-recheck": "held/txid",
    },
    "COMMIT": {f"{OPEN} {HELD}": "committed/"},
    "ABORT": {OPEN: "undoing/*", HELD: "*/*", "held/paused-open": "held/in-line"},
    "WAIT_IN_LINE": {UNFINISHED: "*/in-line"},
    "LEASE": {UNFINISHED: "*/*"},
    "LEASE_FIRST_UNDO": {UNFINISHED: "undoing/*"},
    "RENEW": {CAN_END: "*/*"},
    "REPEAT_EXPIRED_KEY": {f"{UNFINISHED} {HELD}": "*/*"},
    "SEND_UNDO": {UNFINISHED: "undoing/*"},
    "FIND_NOTHING": {UNFINISHED: "recheck/"},
    "END_LOOKUPS": {UNFINISHED: "not-called/"},
    "GIVE_BACK": ENDS_LEASE,
    "END_TRY": ENDS_LEASE,
    "FINISH": {CAN_END: "*/"},
    "HOLD_UNSAFE": {CAN_END: "held/"},
    "HOLD_RESTORED": HOLDS,
    "RETRY": {"undoing/ recheck/": "*/*"},
    "HOLD": {**HOLDS, LEASED: "held/lease"},
    "RELEASE_OPEN": {"held/paused-open": "open/txid"},
    "RELEASE_NOT_DUE": {"held/txid held/in-line held/lease": "undoing/*"},
    "RELEASE_UNTRIED": {"held/txid held/in-line": "undoing/*"},
    "RELEASE_RECHECK": {"held/paused-recheck": "recheck/"},
    "RELEASE": {HELD: "undoing/"},
    "RELEASE_FORCED": {HELD: "undoing/operator"},
    "GIVE_UP_IDLE": {f"{OPEN} {UNTRIED} undoing/ undoing/operator recheck/ {PAUSED} held/": "given-up/"},
    "GIVE_UP": {f"{UNFINISHED} {HELD}": "given-up/"},
}
"""The rows that each transition accepts, and what they become. "*" keeps a part, and a later entry has priority."""


def stored(row: str, before: str = "/") -> tuple[JobState, str]:
    state, owner = (old if new == "*" else new for new, old in zip(row.split("/"), before.split("/"), strict=True))
    return JobState(state), OWNERS.get(owner, owner)


def job_of(row: str) -> Job:
    state, owner = stored(row)
    return Job(row, state, owner, "step", "90", state, owner, TXID, 1, 1, 1, None)  # key and scope keep the originals


@EACH
def test_transitions_change_only_expected_rows(shop: Shop) -> None:
    steps = shop.store.steps
    for row in ROWS:
        steps.insert(job_of(row))

    def changed_by(transition: Transition, result: str | None = None) -> dict[str, tuple[JobState, str]]:
        steps.update("1 = 1", "state = request_key, owner = scope", due_ms=1 << 60, failures=1, number=0, result=result)
        steps.apply(transition, "1 = 1", number=1)
        return {job.id: (job.state, job.owner) for job in steps.select("number = 1")}

    for each in Transition:
        expected = {row: stored(after, row) for rows, after in EXPECTED[each.name].items() for row in rows.split()}
        assert changed_by(each) == expected, each.name
    for name in ("REFUSE", "STORE_LATE_RESULT", "FIND_NOTHING", "END_LOOKUPS"):
        assert changed_by(Transition[name], result="01") == {}, name


def test_job_properties_decode_owner_column() -> None:
    for name, rows in {
        "has_lease": f"{LEASED} held/lease",
        "expired_lease_count": f"{LEASED} held/lease",
        "is_queued": "open/in-line undoing/in-line held/in-line",
        "is_forced": "undoing/operator",
        "is_paused": "held/txid held/in-line held/paused held/paused-open held/lease",
        "needs_operator": "held/",
        "was_held_open": "held/paused-open",
    }.items():
        assert {row for row in ROWS if getattr(job_of(row), name)} == set(rows.split()), name


def test_only_states_module_reads_job_owner() -> None:
    package = Path(states.__file__).parents[2]
    paths = [path for each in ("steps/**/*.py", "admin/job*.py") for path in package.glob(each)]
    paths.remove(package / "steps/transaction/home_branch.py")  # it reads the owners of claims
    reads = re.compile(r"(?<!owner=job)(?<!owner=\{job)\.owner\b|\bowner (<>|IN|= ['C])")  # a lease may be compared
    assert [path.name for path in paths if reads.search(path.read_text())] == ["states.py"]
