"""Decides whether a cell of the table is right, by comparing it with the same function in a plain transaction."""

from dataclasses import dataclass, field

from raftcoord.types import TxId, Vote
from tests.participants.sql.endings.ways import INNODB, Way

EXACT = "="
"""Both writes are stored once and reported as done, or the function's no vote has stored nothing."""
REFUSED = "-"
"""The request is refused or waits, and nothing is stored."""
AS_PLAIN = "p"
"""The function has committed and then failed. The data is that of the plain transaction, and the case is reported."""
WRONG = "WRONG"

OPERATOR_COMMAND = "raftcoord participant finish"

type Tally = tuple[int, int]
"""The values of A and B."""


@dataclass
class Cell:
    """One branch, whose ``function`` follows ``way``, and what has happened to it."""

    way: Way
    function: str
    fails: bool
    """Whether the function fails instead of writing B: ``reserve`` always votes no, and the others raise once."""
    txid: TxId = field(default_factory=TxId.new)
    calls: list[str] = field(default_factory=list)
    """The names of the functions that were called."""
    has_raised: bool = False
    votes: list[object] = field(default_factory=list)
    """The vote or error for each prepare request. As in a coordinator, the first one counts."""
    replies: list[object] = field(default_factory=list)
    """None or the error for each commit or abort request."""
    stored: Tally = (0, 0)
    is_prepared: bool = False
    is_logged: bool = False
    """Whether an error with the txid was logged."""

    @property
    def has_yes_vote(self) -> bool:
        return isinstance(self.votes[0], Vote) and bool(self.votes[0])

    @property
    def is_finished(self) -> bool:
        return self.replies[-1] is None and not self.is_prepared

    def describe(self) -> str:
        if not self.is_finished:
            return f"{self.stored} waits"
        return f"{self.stored} {'done' if self.has_yes_vote else 'aborted'}"


def judge(cell: Cell, database: str, plain: Tally) -> str:
    """Return EXACT, REFUSED, AS_PLAIN, or WRONG with the reason. ``plain`` is what the plain transaction stores."""
    if is_exact(cell):
        return EXACT
    is_innodb = database in INNODB
    if cell.way.is_control or (is_innodb and cell.way.commits_in_sql and not cell.fails):
        return f"{WRONG} {cell.describe()}, not exact"
    if _is_refused(cell):
        return REFUSED
    if not (is_innodb and cell.has_raised and cell.stored == plain and any(plain)):
        return f"{WRONG} {cell.describe()}"
    fault = _find_fault_of_refusal(cell) if cell.function == "reserve" else _find_fault_of_wait(cell)
    return f"{WRONG} {cell.describe()}, {fault}" if fault else AS_PLAIN


def is_exact(cell: Cell) -> bool:
    if not cell.is_finished:
        return False
    if cell.function == "reserve" and cell.fails:
        vote = cell.votes[0]
        return isinstance(vote, Vote) and vote.code == "sold-out" and cell.stored == (0, 0)
    return cell.has_yes_vote and cell.stored == (1, 1)


def _is_refused(cell: Cell) -> bool:
    if cell.stored != (0, 0):
        return False
    if cell.function == "reserve":
        return not cell.has_yes_vote
    return cell.has_yes_vote and cell.is_prepared and None not in cell.replies


def _find_fault_of_refusal(cell: Cell) -> str:
    """Check a ``reserve`` that has committed and then failed."""
    if not all(isinstance(vote, Vote) and not vote and not vote.cause.retryable for vote in cell.votes):
        return "no final no"
    if "cancel" in cell.calls:
        return "cancelled"
    if not cell.is_logged:
        return "not logged"
    return ""


def _find_fault_of_wait(cell: Cell) -> str:
    """Check a ``confirm`` or ``cancel`` that has committed and then failed."""
    if None in cell.replies:
        return "no error"
    if cell.calls.count(cell.function) != 1:
        return "repeated"
    if not cell.is_prepared:
        return "not listed"
    if not all(OPERATOR_COMMAND in str(reply) for reply in cell.replies):
        return "no command"
    return ""
