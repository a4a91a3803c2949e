"""The table of decisions. The first decision for a txid is the only one.

Every node applies the same commands in the same order, and a result depends only on the commands before it: not on
clocks, memory limits or files. So all nodes give the same result for a proposed decision:

    the txid has a decision        that decision, whatever is proposed
    older than the horizon         FORGOTTEN: it was finished, or never committed; nothing is recorded
    in the gap (lost_range.py)     FORGOTTEN: its decision may be lost, so nothing is recorded
    otherwise                      the proposed decision is recorded

A decision is forgotten when it is older than the horizon and also retirable: an ABORT, or a COMMIT that every branch
has acknowledged. If an operator has closed a branch of a COMMIT, the decision is kept permanently, because that branch
has not acknowledged it and must get COMMIT if it ever comes back.

A branch in doubt may treat FORGOTTEN as ABORTED: a COMMIT is forgotten only after every branch that it names has
acknowledged it, so a branch that is still prepared cannot belong to it. No other caller may do that, because it may ask
about a forgotten COMMIT.

Memory holds every decision from ``floor`` on and every open one. ``older`` reads the others from the disk. The floor
affects speed, not results.
"""

from collections.abc import Iterator, Sequence
from itertools import repeat
from types import NoneType
from typing import Any, ClassVar, Final, NamedTuple, Self

from raftcoord import limits
from raftcoord.core.tables.decision import ROWS, STATES, ClosedBranch, Decision, make_decision
from raftcoord.core.tables.results import Results
from raftcoord.core.tables.table import (
    CHANGED,
    UNCHANGED,
    ApplyResult,
    CommandKind,
    RowFormat,
    Table,
    TableChange,
    TableContent,
    Tables,
    are_pairs_within_limits,
    are_strings,
    decode_branch_pairs,
    decode_command_txid,
    out_of_bounds_message,
)
from raftcoord.core.tables.version import CAUSES
from raftcoord.errors import CODE_LENGTH_MAX, check, prefix_with_code
from raftcoord.types import VERDICTS, BranchesByTxid, State, TxId, Verdict, decode_txids, fast_constructor


class DecideResult(NamedTuple):
    """The result of a Decide command. ``decision`` is the recorded decision, or None if the state is FORGOTTEN."""

    state: State
    decision: Decision | None
    first: bool
    """Whether this command recorded the decision."""


Result = DecideResult | ApplyResult
"""The result of applying a command."""

_make_result: Final = fast_constructor(DecideResult)

FORGOTTEN: Final = DecideResult(State.FORGOTTEN, None, False)

DECIDE_NUMBER: Final = 1
"""The type code of Decide in log entries."""

_OPTIONAL_FIELDS: Final = {(str,), (str, str), (str, str, str), (NoneType, str), (NoneType, str, str)} | {
    (str, NoneType, NoneType, bytes),
    (NoneType, NoneType, NoneType, bytes),
}
"""The valid types of digest, cause, code and results in the log. Fields at the end that are None are omitted."""

# -- the commands -------------------------------------------------------------------------------------------------


class Decide(NamedTuple):
    """Propose a decision. The first proposal for a txid is recorded, and later ones return that decision.

    Attributes:
        branches: The branches that must receive the outcome. For a COMMIT, these are the yes voters.
        branch: The branch that caused an abort, or "".
        at_ms: The proposer's clock, for display only.
        digest: The payload digest if the client chose the txid and may resubmit, else None.
        cause: An abort's AbortCause value. None before version CAUSES.
        code: The participant's error code. None before version CAUSES.
        results: The return values of a COMMIT's participants (results.py), if the client has asked for them.
    """

    txid: TxId
    verdict: Verdict
    branches: tuple[str, ...]
    reason: str
    branch: str
    at_ms: int
    digest: str | None = None
    cause: str | None = None
    code: str | None = None
    results: bytes | None = None

    def for_version(self, version: int) -> Self:
        """Return the command, without ``cause`` and ``code`` if cluster ``version`` is too old to store them."""
        if self.cause is None or version >= CAUSES:
            return self
        reason = prefix_with_code(self.reason, self.code)[: limits.REASON_LENGTH_MAX]
        return self._replace(reason=reason, cause=None, code=None)

    def bounds_error(self, horizon_ms_max: int) -> str:
        within = (
            len(self.branches) <= limits.BRANCHES_MAX
            and len(self.reason) <= limits.REASON_LENGTH_MAX
            and len(self.branch) <= limits.NAME_LENGTH_MAX
            and 0 <= self.at_ms <= limits.TIME_MS_MAX
            and (self.digest is None or len(self.digest) <= limits.NAME_LENGTH_MAX)
            and (self.cause is None or len(self.cause) <= limits.NAME_LENGTH_MAX)
            and (self.code is None or len(self.code) <= CODE_LENGTH_MAX)
            and (self.results is None or len(self.results) <= limits.STORED_RESULTS_BYTES_MAX)
        )
        return "" if within else f"a decision of {self.txid} with a field beyond its bound"

    @classmethod
    def read(cls, row: tuple[Any, ...]) -> Self | None:
        """Decode a log row. This is a hot path, where a match statement would be five times slower."""
        digest = cause = code = results = None
        if len(row) != 7:
            if tuple(map(type, row[7:])) not in _OPTIONAL_FIELDS:
                return None
            digest, cause, code, results = (*row[7:], None, None, None)[:4]
            row = row[:7]
        _, txid, verdict, branches, reason, branch, at_ms = row
        known = VERDICTS.get(verdict) if type(verdict) is int else None
        if (
            known is None
            or type(txid) is not bytes
            or type(reason) is not str
            or type(branch) is not str
            or type(at_ms) is not int
            or not are_strings(branches)
        ):
            return None
        return tuple.__new__(
            cls, (decode_command_txid(txid), known, branches, reason, branch, at_ms, digest, cause, code, results)
        )


make_decide: Final = fast_constructor(Decide)


def decode_plain_decides(rows: Sequence[Any]) -> list[Decide] | None:
    """Decode ``rows`` in bulk as Decide commands.

    Returns None if any row is another command, is invalid, or has optional fields. That is uncommon. Checking column by
    column is five times faster than calling ``read`` and ``bounds_error`` on each row.
    """
    try:
        kinds, txids, verdicts, branches, reasons, branch, at_ms = zip(*rows, strict=True)
        ids = decode_txids(txids)
    except TypeError, ValueError:
        return None
    is_valid = (
        set(map(type, kinds + verdicts + at_ms)) == {int}
        and set(kinds) == {DECIDE_NUMBER}
        and set(verdicts) <= VERDICTS.keys()
        and 0 <= min(at_ms) <= max(at_ms) <= limits.TIME_MS_MAX
        and all(are_strings(each) and len(each) <= limits.BRANCHES_MAX for each in set(branches))
        and all(type(each) is str and len(each) <= limits.REASON_LENGTH_MAX for each in set(reasons))
        and all(type(each) is str and len(each) <= limits.NAME_LENGTH_MAX for each in set(branch))
    )
    if ids is None or not is_valid:
        return None
    known, none = map(VERDICTS.__getitem__, verdicts), repeat(None)
    commands = zip(ids, known, branches, reasons, branch, at_ms, none, none, none, none, strict=False)
    return list(map(make_decide, commands))


class Complete(NamedTuple):
    """Record acknowledgements of the outcome, given as (txid, branches) pairs. Unknown pairs are ignored."""

    acks: BranchesByTxid

    def bounds_error(self, horizon_ms_max: int) -> str:
        longest = max([len(branches) for _, branches in self.acks], default=0)
        return "" if longest <= limits.BRANCHES_MAX else out_of_bounds_message(self)

    @classmethod
    def read(cls, row: tuple[Any, ...]) -> Self | None:
        match row:
            case (_, tuple(acks)):
                return cls(decode_branch_pairs(acks))
        return None


class Close(NamedTuple):
    """Stop waiting for permanently lost branches of COMMITs, on behalf of operator ``who``.

    ``branches`` holds (txid, branches) pairs. Only outstanding branches of a COMMIT are affected. The decision is kept
    permanently, so a branch that returns after all still receives COMMIT.
    """

    branches: BranchesByTxid
    who: str
    why: str
    at_ms: int

    def bounds_error(self, horizon_ms_max: int) -> str:
        within = (
            are_pairs_within_limits(self.branches)
            and len(self.who) <= limits.WHO_LENGTH_MAX
            and len(self.why) <= limits.REASON_LENGTH_MAX
            and 0 <= self.at_ms <= limits.TIME_MS_MAX
        )
        return "" if within else out_of_bounds_message(self)

    @classmethod
    def read(cls, row: tuple[Any, ...]) -> Self | None:
        match row:
            case (_, tuple(branches), str(who), str(why), int(at_ms)) if type(at_ms) is int:
                return cls(decode_branch_pairs(branches), who, why, at_ms)
        return None


# -- the table ----------------------------------------------------------------------------------------------------


class Decisions(Table):
    """The ledger table of decisions.

    ``bound`` is the horizon expressed as a txid: smaller txids are older than the horizon. It is updated by horizon.py.
    ``gap`` is the half-open range of txids whose decisions may be lost (see lost_range.py).
    """

    name = "decisions"
    rows: ClassVar[RowFormat] = ROWS

    def __init__(self, ledger: Tables, stored: TableContent) -> None:
        super().__init__(ledger, stored)
        self.bound = b""  # bytes compare faster than times, and every decision is compared
        self.gap = (b"", b"")
        self.floor = stored.floor
        self._lowered: tuple[
            tuple[bytes, bytes], ...
        ] = ()  # (new, old) horizon of each lowering that is not stored yet
        self._older = stored.older
        # An open decision below the floor is only in _open. A second copy here would stay open after the first
        # was completed.
        self._decisions: dict[TxId, Decision] = {d.txid: d for d in stored.rows if d.txid >= stored.floor}
        still_open = sorted((d for d in stored.rows if d.outstanding), key=lambda d: d.index)  # rows come in any order
        self._open: dict[TxId, Decision] = {d.txid: d for d in still_open}
        self._unstored: dict[TxId, Decision] = {}  # changed below the floor, not yet confirmed as stored
        self.recorded = [0, 0]
        """How many aborts and how many commits were recorded since this object was created."""

    # -- lookups --------------------------------------------------------------------------------------------------

    def is_before_horizon(self, txid: bytes) -> bool:
        """Return whether ``txid`` is older than the horizon."""
        return txid < self.bound

    def decision(self, txid: TxId) -> Decision | None:
        """Return the recorded decision, or None if there is none so far or it was forgotten."""
        found = self._decisions.get(txid)
        if found is None and txid < self.floor:
            found = self._open.get(txid) or self._unstored.get(txid) or self._read_from_disk(txid)
        if found is not None and txid < self.bound and found.is_deletable:
            return None
        return found

    def _read_from_disk(self, txid: TxId) -> Decision | None:
        """Read a decision from disk, or return None if it is missing or forgotten.

        After the horizon is lowered, forgotten rows may remain on disk until that change is stored.
        """
        found: Decision | None = self._older(txid)
        if found is not None and found.is_deletable and any(low <= txid < high for low, high in self._lowered):
            return None
        return found

    def state(self, txid: TxId) -> State:
        """Return the transaction's state as of this node's last applied entry."""
        found = self.decision(txid)
        if found is not None:
            return found.state
        return State.FORGOTTEN if txid < self.bound or self.is_in_lost_range(txid) else State.UNDECIDED

    def is_in_lost_range(self, txid: bytes) -> bool:
        """Return whether the decision of ``txid`` may be lost, so that a missing decision proves nothing."""
        since, until = self.gap
        return since <= txid < until

    def open_decisions(self) -> Iterator[Decision]:
        """Iterate over the decisions that have an outstanding branch, in log order."""
        return iter(tuple(self._open.values()))

    def open_since(self, index: int) -> list[Decision]:
        """Return the open decisions recorded after log index ``index``, oldest first.

        ``index`` must be 0 or an index that this object has applied. The cost is proportional to the number of results,
        because ``_open`` is ordered by index.
        """
        found = []
        for decision in reversed(self._open.values()):
            if decision.index <= index:
                break
            found.append(decision)
        found.reverse()
        return found

    def open_decision(self, txid: TxId) -> Decision | None:
        """Return the decision if it has an outstanding branch, else None. This never reads the disk."""
        return self._open.get(txid)

    def filter_open(self, txids: Sequence[TxId]) -> list[Decision]:
        """Return the decisions of those ``txids`` that have an outstanding branch."""
        return [self._open[txid] for txid in txids if txid in self._open]

    @property
    def open_count(self) -> int:
        """How many decisions have an outstanding branch."""
        return len(self._open)

    @property
    def oldest_open(self) -> Decision | None:
        """The earliest recorded decision that has an outstanding branch, or None."""
        return next(iter(self._open.values()), None)

    @property
    def memory_count(self) -> int:
        """How many decisions are in memory."""
        return len(self._decisions)

    # -- the rules ------------------------------------------------------------------------------------------------

    def are_new(self, txids: Sequence[TxId]) -> bool:
        """Return whether the in-memory state proves that all ``txids`` are undecided."""
        return min(txids) >= self._cache_lower_bound and self._decisions.keys().isdisjoint(txids)

    @property
    def _cache_lower_bound(self) -> bytes:
        """The txid from which onward every decision is in memory.

        If a txid at or above this bound is not in memory, its transaction is undecided.
        """
        return max(self.floor, self.bound, self.gap[1])

    def decide_all(self, commands: Sequence[Decide], term: int, index: int) -> list[DecideResult]:
        """Apply the decisions of one entry. Same results as ``_decide``, with less work for new txids."""
        decisions, puts, still_open = self._decisions, self.pending.puts, self._open
        known_from = self._cache_lower_bound
        results: list[DecideResult] = []
        for command in commands:
            txid, verdict, branches, reason, branch, at_ms, digest, cause, code, packed = command
            if txid < known_from or txid in decisions or packed is not None:
                results.append(self._decide(command, term, index))
                continue
            if branches:
                branches = tuple(dict.fromkeys(branches))
            made = make_decision(
                (txid, verdict, branches, branches, reason, branch, at_ms, term, index, (), digest, cause, code)
            )
            decisions[txid] = puts[txid] = made
            if branches:
                still_open[txid] = made
            self.recorded[verdict] += 1
            results.append(_make_result((STATES[verdict], made, True)))
        return results

    def _decide(self, command: Decide, term: int, index: int) -> DecideResult:
        txid = command.txid
        known = self.decision(txid)
        if known is not None:
            return DecideResult(known.state, known, False)
        since, until = self.gap
        if txid < self.bound or since <= txid < until:
            return FORGOTTEN
        return self._record_decision(command, term, index)

    def record_lost_outcome(self, command: Decide, term: int, index: int) -> DecideResult:
        """Record the outcome of a transaction in the lost range, or return its existing decision.

        Returns FORGOTTEN, recording nothing, if an undecided txid is below the horizon or outside the lost range.
        """
        known = self.decision(command.txid)
        if known is not None:
            return DecideResult(known.state, known, False)
        if command.txid < self.bound or not self.is_in_lost_range(command.txid):
            return FORGOTTEN
        return self._record_decision(command, term, index)

    def _record_decision(self, command: Decide, term: int, index: int) -> DecideResult:
        txid = command.txid
        branches = tuple(dict.fromkeys(command.branches)) if command.branches else ()
        _, verdict, _, reason, branch, at_ms, digest, cause, code, packed = command
        made = make_decision(
            (txid, verdict, branches, branches, reason, branch, at_ms, term, index, (), digest, cause, code)
        )
        self._put(made)
        if packed is not None:
            self.ledger[Results].put(txid, packed)
        self.recorded[verdict] += 1
        return _make_result((STATES[verdict], made, True))

    def _complete(self, command: Complete, term: int, index: int) -> ApplyResult:
        changed = False
        for txid, branches in command.acks:
            known = self._open.get(txid)
            if known is None:
                continue
            left = tuple([branch for branch in known.outstanding if branch not in branches])
            if left != known.outstanding:
                self._put(known._replace(outstanding=left))
                changed = True
        return CHANGED if changed else UNCHANGED

    def _close(self, command: Close, term: int, index: int) -> ApplyResult:
        changed = False
        for txid, branches in command.branches:
            changed |= self.close(txid, branches, command.who, command.why, command.at_ms)
        return CHANGED if changed else UNCHANGED

    commands: ClassVar[dict[int, CommandKind]] = {
        DECIDE_NUMBER: CommandKind(Decide, _decide),
        2: CommandKind(Complete, _complete),
        10: CommandKind(Close, _close),
    }

    def complete(self, txid: TxId, branch: str) -> bool:
        """Stop waiting for ``branch``, as if it had acknowledged. Returns whether this changed anything."""
        return self._complete(Complete(((txid, (branch,)),)), 0, 0).changed

    def close(self, txid: TxId, branches: tuple[str, ...], who: str, why: str, at_ms: int) -> bool:
        """Stop waiting for these branches of a COMMIT. Returns whether this changed anything."""
        known = self._open.get(txid)
        if known is None or known.verdict is not Verdict.COMMIT:
            return False
        closed = [branch for branch in known.outstanding if branch in branches]
        if not closed:
            return False
        left = tuple(branch for branch in known.outstanding if branch not in branches)
        closings = tuple(ClosedBranch(branch, who, why, at_ms) for branch in closed)
        self._put(known._replace(outstanding=left, closed=known.closed + closings))
        return True

    def _put(self, decision: Decision) -> None:
        txid = decision.txid
        self.pending.puts[txid] = decision
        if decision.outstanding:
            self._open[txid] = decision
        else:
            self._open.pop(txid, None)
        if txid < self.floor:
            self._unstored[txid] = decision
        elif txid < self.bound and decision.is_deletable:
            self._decisions.pop(txid, None)
        else:
            self._decisions[txid] = decision
        if txid < self.bound:
            self.pending.forget_below = self.bound

    # -- the horizon ----------------------------------------------------------------------------------------------

    def forget_before(self, bound: bytes) -> None:
        self.bound = self.pending.forget_below = bound
        for table in (self._decisions, self._open):
            for txid in [txid for txid, known in table.items() if txid < bound and known.is_deletable]:
                del table[txid]

    def lower_horizon(self, bound: bytes) -> bool:
        """Lower the horizon. Return False, changing nothing, if a decision in the affected range is open."""
        high = self.bound
        if any(bound <= txid < high for txid in self._open):
            return False
        self.pending.forget_below = (
            high  # applies to earlier changes only, so later ones get a TableChange of their own
        )
        self.pending = TableChange(forget_below=bound, before=self.pending)
        self._lowered = (*self._lowered, (bound, high))
        for txid in [txid for txid, known in self._unstored.items() if bound <= txid < high and known.is_deletable]:
            del self._unstored[txid]
        self.bound = bound
        return True

    # -- memory ---------------------------------------------------------------------------------------------------

    def on_stored(self, change: TableChange) -> None:
        if change.before is not None:
            self.on_stored(change.before)
            self._lowered = self._lowered[1:]
        if self._unstored:
            for txid, put in change.puts.items():
                if self._unstored.get(txid) is put:
                    del self._unstored[txid]

    def evict_cached_rows(self, stored_index: int, rows_max: int) -> None:
        if len(self._decisions) > rows_max:
            self.keep_newest(rows_max // 2, stored_index)

    def keep_newest(self, keep: int, stored_index: int) -> None:
        """Evict all but the newest ``keep`` decisions from the cache. Open decisions stay in memory.

        All changes up to log index ``stored_index`` must be on disk. Does nothing while changes are pending, or if a
        decision recorded after ``stored_index`` would be evicted.
        """
        if len(self._decisions) <= keep or self.pending.count:
            return
        order = sorted(self._decisions)
        floor = order[len(order) - keep] if keep else order[-1] + b"\x00"
        if any(self._decisions[txid].index > stored_index for txid in order if txid < floor):
            return
        check(floor >= self.floor, "the ledger's floor moved down")
        self.floor = floor
        self._decisions = {txid: self._decisions[txid] for txid in order if txid >= floor}
