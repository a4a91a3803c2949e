"""A minimal reference implementation of the ledger. Every node's ledger must agree with it.

Each table in core/tables has one model class here. The models share no logic with core/tables, so a mistake there is
not repeated here. They apply the committed commands in order. Past decisions and horizons are kept, so a transaction's
state can be looked up at any log index.
"""

import abc
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import Any, Final, NamedTuple, cast

from raftcoord import limits
from raftcoord.consensus import engine
from raftcoord.consensus.entries import decode_members
from raftcoord.core.commands import MIN_VERSION_BY_COMMAND, decode_entry_header
from raftcoord.core.ledger import TABLES, Ledger
from raftcoord.core.tables.audit_log import AuditEntry, AuditLog
from raftcoord.core.tables.cluster_id import ClusterIdTable, ReplaceIdentity, SetClusterId
from raftcoord.core.tables.commits import KEPT_MAX, RESOURCE_PERIOD_MS, Commits, RecordCommit
from raftcoord.core.tables.damages import LOSS_CODE, Acknowledge, ChooseOutcome, Heuristic, Settle
from raftcoord.core.tables.decisions import Close, Complete, Decide
from raftcoord.core.tables.horizon import AdvanceHorizon, LowerHorizon
from raftcoord.core.tables.key_times import BindKey, EndKeyGap, ExpireKeys, KeyTimes, RebindKeys
from raftcoord.core.tables.locks import Acquire, Break, Expire, Keep, LockTable, Release, Renew
from raftcoord.core.tables.lost_range import LostRangeTable
from raftcoord.core.tables.members import Members
from raftcoord.core.tables.participants import Bind
from raftcoord.core.tables.results import Results
from raftcoord.core.tables.sagas import BeginStep, Sagas
from raftcoord.core.tables.table import Command
from raftcoord.core.tables.ticket_keys import SetTicketKeys
from raftcoord.core.tables.version import (
    CAUSES,
    DIGESTS_VERSION,
    KEPT_LOCKS_VERSION,
    KEYS_VERSION,
    LOSSES_VERSION,
    RESULTS_VERSION,
    RaiseVersion,
)
from raftcoord.types import State, TxId, Verdict

END_OF_LOG: Final = 1 << 62
"""A sentinel index greater than that of any log entry."""


Difference = tuple[TxId | None, str]
"""A mismatch between a ledger and the model, as (affected txid or None, description)."""


class TableModel(abc.ABC):
    """The reference model of one ledger table.

    It receives every command, and can use the models of the other tables through ``models``.
    """

    def __init__(self, models: LedgerModel) -> None:
        self.models = models

    def apply(self, command: Command, term: int, index: int) -> Any:
        """Apply the next committed command, which may belong to any table. Return its result or None."""
        return None

    def apply_membership(self, members: Members) -> None:  # noqa: B027 - only MembersModel overrides this
        """Apply a membership change."""

    @abc.abstractmethod
    def expected_contents(self) -> Any:
        """Return the contents that a node's table must have."""

    @abc.abstractmethod
    def read_contents(self, ledger: Ledger) -> Any:
        """Return the content of the table in ``ledger``, in the same form as ``expected_contents``."""

    def find_difference(self, ledger: Ledger, txids: Iterable[TxId]) -> Difference | None:
        """Return how ``ledger`` differs from this model, or None if they agree.

        ``txids`` lists every transaction ever decided, including those decided after the model's last entry.
        """
        found, expected = self.read_contents(ledger), self.expected_contents()
        return None if found == expected else (None, f"has {found}, not {expected}")


class FoundingModel(TableModel):
    """Models the cluster id, the ticket keys and the identities of the enrolled nodes."""

    def __init__(self, models: LedgerModel) -> None:
        super().__init__(models)
        self.cluster = ""
        self.founded_ms = 0
        self.enrolled: dict[str, str] = {}
        self.keys = SetTicketKeys(0, ())

    def apply(self, command: Command, term: int, index: int) -> None:
        match command:
            case SetClusterId(cluster, founded_ms) if not self.cluster:
                self.cluster = cluster
                self.founded_ms = founded_ms or 0
            case ReplaceIdentity(name, identity):
                self.enrolled[name] = identity
            case SetTicketKeys() if command.number - 1 == self.keys.number:
                self.keys = command

    def expected_contents(self) -> Any:
        return {"cluster": (self.cluster, self.founded_ms), "enrolled": self.enrolled, "keys": self.keys}

    def read_contents(self, ledger: Ledger) -> Any:
        cluster = (ledger.cluster, ledger[ClusterIdTable].founded_ms)
        return {"cluster": cluster, "enrolled": dict(ledger.enrolled), "keys": ledger.ticket_keys}


class MembersModel(TableModel):
    """Models the latest membership in the log. The initial membership is not logged, and is represented by None."""

    def __init__(self, models: LedgerModel) -> None:
        super().__init__(models)
        self.members: Members | None = None

    def apply_membership(self, members: Members) -> None:
        self.members = members

    def expected_contents(self) -> Any:
        return self.members

    def read_contents(self, ledger: Ledger) -> Any:
        return ledger.members if self.members is not None else None


class VersionModel(TableModel):
    """Models the cluster version.

    ``too_early`` is the first committed command that needed a higher version than the cluster had.
    """

    def __init__(self, models: LedgerModel) -> None:
        super().__init__(models)
        self.version = 3
        self.too_early: Command | None = None

    def apply(self, command: Command, term: int, index: int) -> None:
        if isinstance(command, RaiseVersion):
            self.version = max(self.version, command.version)
        elif self._version_needed(command) > self.version:
            self.too_early = self.too_early or command

    @staticmethod
    def _version_needed(command: Command) -> int:
        if isinstance(command, Acquire) and command.txid is not None:
            return KEPT_LOCKS_VERSION
        if not isinstance(command, Decide):
            return MIN_VERSION_BY_COMMAND.get(type(command), 0)
        if command.results is not None:
            return RESULTS_VERSION
        return CAUSES if command.cause is not None else DIGESTS_VERSION if command.digest is not None else 0

    def expected_contents(self) -> Any:
        return {"version": self.version, "too early": None}

    def read_contents(self, ledger: Ledger) -> Any:
        return {"version": ledger.version, "too early": self.too_early}


class ParticipantsModel(TableModel):
    """Models the identity bound to each participant name ("" once the name is released)."""

    def __init__(self, models: LedgerModel) -> None:
        super().__init__(models)
        self.bound: dict[str, str] = {}

    def apply(self, command: Command, term: int, index: int) -> None:
        match command:
            case Bind(name, identity, before):
                if self.bound.get(name, "") == before:
                    self.bound[name] = identity

    def expected_contents(self) -> Any:
        return {"bound": {name: identity for name, identity in self.bound.items() if identity}}

    def read_contents(self, ledger: Ledger) -> Any:
        return {"bound": {binding.name: binding.identity for binding in ledger.participants.values()}}


class CommitsModel(TableModel):
    """Models each branch's latest commits, and the binding under which they were made."""

    def __init__(self, models: LedgerModel) -> None:
        super().__init__(models)
        self.latest: dict[str, tuple[int, list[TxId]]] = {}

    def apply(self, command: Command, term: int, index: int) -> None:
        match command:
            case RecordCommit(branch, bound_ms, txid):
                if branch not in self.latest or self.latest[branch][0] != bound_ms:
                    self.latest[branch] = (bound_ms, [])
                txids = self.latest[branch][1]
                if txid not in txids:
                    txids.append(txid)
                if bound_ms == 0:
                    periods = groupby(sorted(txids), key=lambda each: each.ms // RESOURCE_PERIOD_MS)
                    txids[:] = [max(same_period) for _, same_period in periods]
                del txids[:-KEPT_MAX]

    def expected_contents(self) -> Any:
        return self.latest

    def read_contents(self, ledger: Ledger) -> Any:
        return {each.branch: (each.bound_ms, list(each.txids)) for each in ledger[Commits].by_branch.values()}


class KeyTimesModel(TableModel):
    """Models the time of each key, and the event after which times may be missing."""

    def __init__(self, models: LedgerModel) -> None:
        super().__init__(models)
        self.times_ms: dict[bytes, int | None] = {}
        """The time of every key that a command has named, or None."""
        self.expired: set[bytes] = set()
        self.gap: tuple[str, int] | None = None
        self._too_early: list[int] = []
        """The times of the keys that were deleted while a decision with that time was kept."""
        self._has_keys = False
        self._horizon_ms = 0

    def apply(self, command: Command, term: int, index: int) -> None:
        horizon_ms = self.models[HorizonModel].horizon_ms
        has_keys = self.models[VersionModel].version >= KEYS_VERSION
        if has_keys and not self._has_keys and self.models[FoundingModel].cluster:
            self.gap = ("upgrade", index)
        elif has_keys and horizon_ms < self._horizon_ms:
            self.gap = ("lowered-horizon", index)
        self._has_keys = has_keys
        self._horizon_ms = horizon_ms
        match command:
            case BindKey(digest, created_ms, is_given):
                is_new = self.times_ms.setdefault(digest, None) is None
                if is_new and created_ms >= horizon_ms and (is_given or self.gap is None):
                    self.times_ms[digest] = created_ms
            case RebindKeys(digests, were_ms, times_ms):
                for digest, was_ms, created_ms in zip(digests, were_ms, times_ms, strict=True):
                    if self.times_ms.get(digest) in ((None, was_ms) if created_ms >= horizon_ms else (None,)):
                        self.times_ms[digest] = created_ms
            case ExpireKeys(digests, before_ms):
                for digest in digests:
                    self._expire(digest, min(before_ms, horizon_ms))
            case EndKeyGap() if self.gap is not None and self.gap[1] == command.log_index:
                self.gap = None

    def _expire(self, digest: bytes, before_ms: int) -> None:
        created_ms = self.times_ms.get(digest)
        if created_ms is None or created_ms >= before_ms:
            return
        self.times_ms[digest] = None
        self.expired.add(digest)
        decisions = self.models[DecisionsModel]
        if any(txid.ms == created_ms and decisions.state_at(txid) is State.COMMITTED for txid in decisions.decided):
            self._too_early.append(created_ms)

    def expected_contents(self) -> Any:
        return {"times": self.times_ms, "gap": self.gap, "deleted too early": []}

    def read_contents(self, ledger: Ledger) -> Any:
        times_ms = {digest: ledger[KeyTimes].get_time_ms(digest) for digest in self.times_ms}
        return {"times": times_ms, "gap": ledger[KeyTimes].gap, "deleted too early": self._too_early}


class ResultsModel(TableModel):
    """Models the results that came with each transaction's first decision."""

    def __init__(self, models: LedgerModel) -> None:
        super().__init__(models)
        self._packed: dict[TxId, bytes | None] = {}

    def apply(self, command: Command, term: int, index: int) -> None:
        if isinstance(command, Decide) and command.txid in self.models[DecisionsModel].decided:
            self._packed.setdefault(command.txid, command.results)

    def expected_contents(self) -> Any:
        decisions = self.models[DecisionsModel]
        kept = (txid for txid in self._packed if decisions.state_at(txid) is State.COMMITTED)
        return {txid: self._packed[txid] for txid in kept if txid not in decisions.lost}

    def read_contents(self, ledger: Ledger) -> Any:
        return {txid: ledger[Results].get_packed(txid) for txid in self.expected_contents()}


class ActsModel(TableModel):
    """Models the audit log, oldest entry first."""

    def __init__(self, models: LedgerModel) -> None:
        super().__init__(models)
        self.acts: set[AuditEntry] = set()

    def apply(self, command: Command, term: int, index: int) -> None:
        if isinstance(command, AuditEntry):
            self.acts.add(command)

    def expected_contents(self) -> Any:
        return sorted(self.acts)[-limits.ACTS_MAX :]

    def read_contents(self, ledger: Ledger) -> Any:
        return list(ledger[AuditLog].iter_newest_first())[::-1]


class DamagesModel(TableModel):
    """Models the damage records and the operator who acknowledged each ("" if unacknowledged)."""

    def __init__(self, models: LedgerModel) -> None:
        super().__init__(models)
        self.damages: dict[tuple[TxId, str], str] = {}
        self.chosen: dict[tuple[TxId, str], Verdict] = {}
        self._settled: set[tuple[TxId, str]] = set()
        self._losses: set[tuple[TxId, str]] = set()

    def apply(self, command: Command, term: int, index: int) -> None:
        match command:
            case ChooseOutcome(txid, branch, verdict, who):
                self.damages.setdefault((txid, branch), who)
                self.chosen.setdefault((txid, branch), verdict)
                self._settled.discard((txid, branch))
            case Heuristic(txid, branch, what):
                if (txid, branch) not in self.damages and what.startswith(LOSS_CODE):
                    self._losses.add((txid, branch))
                self.damages.setdefault((txid, branch), "")
            case Acknowledge(txid, branch, who):
                if self.damages.get((txid, branch)) == "":
                    self.damages[txid, branch] = who
            case Settle(pairs, who):
                for key in [(txid, branch) for txid, branches in pairs for branch in branches]:
                    if self.damages.get(key) == "":
                        self.damages[key] = who
                        self._settle(key)

    def _settle(self, key: tuple[TxId, str]) -> None:
        if key in self._losses and self.models[VersionModel].version >= LOSSES_VERSION:
            _, txids = self.models[CommitsModel].latest.get(key[1], (0, []))
            txids[:] = [txid for txid in txids if txid != key[0]]
        elif key not in self.chosen:
            self._settled.add(key)

    def drop_settled_before(self, before_ms: int) -> None:
        """Drop settled damage records older than the new horizon ``before_ms``."""
        for key in [key for key in self._settled if key[0].ms < before_ms]:
            self._settled.remove(key)
            self._losses.discard(key)
            del self.damages[key]

    def expected_contents(self) -> Any:
        return {key: (who, self.chosen.get(key)) for key, who in self.damages.items()}

    def read_contents(self, ledger: Ledger) -> Any:
        return {(each.txid, each.branch): (each.acknowledged_by, each.chosen) for each in ledger.damages()}


class GapModel(TableModel):
    """Models the table that stores the range of txids whose decisions may have been lost in a recovery.

    The table must stay empty, because a simulated cluster never permanently loses a majority of its nodes.
    """

    def expected_contents(self) -> Any:
        return {"gap": None}

    def read_contents(self, ledger: Ledger) -> Any:
        return {"gap": ledger[LostRangeTable].extent}


class HorizonModel(TableModel):
    """Models the horizon, including its earlier positions."""

    def __init__(self, models: LedgerModel) -> None:
        super().__init__(models)
        self._moves: list[tuple[int, int]] = [(0, 0)]  # (index, ms)
        self.retirements = 0

    def apply(self, command: Command, term: int, index: int) -> None:
        """Apply AdvanceHorizon or LowerHorizon, and update the decision and damage models to match."""
        match command:
            case AdvanceHorizon(wanted_ms):
                before_ms = min([wanted_ms, *(txid.ms for txid in self.models[SagasModel].steps)])
                if before_ms > self.horizon_ms:
                    self.retirements += 1
                    self._moves.append((index, before_ms))
                    self.models[DamagesModel].drop_settled_before(before_ms)
            case LowerHorizon(was_ms, horizon_ms, who, at_ms):
                is_lower = was_ms == self.horizon_ms > horizon_ms
                if is_lower and self.models[DecisionsModel].drop_decisions_in_range(horizon_ms, was_ms, index):
                    self._moves.append((index, horizon_ms))
                    record = TxId.new(at_ms, was_ms.to_bytes(10, "big"))
                    self.models[DamagesModel].damages[record, "horizon"] = who

    @property
    def horizon_ms(self) -> int:
        """The current horizon (ms)."""
        return self._moves[-1][1]

    @property
    def max_horizon_ms(self) -> int:
        """The highest horizon so far (ms)."""
        return max(ms for _, ms in self._moves)

    def horizon_ms_at(self, index: int) -> int:
        """Return the horizon as of log entry ``index`` (ms)."""
        return self._moves[bisect_right(self._moves, (index, END_OF_LOG)) - 1][1]

    def expected_contents(self) -> Any:
        return {"horizon": self.horizon_ms}

    def read_contents(self, ledger: Ledger) -> Any:
        return {"horizon": ledger.horizon_ms}


class ModelDecision(NamedTuple):
    """The first decision of a transaction, made by the log entry (term, index)."""

    verdict: Verdict
    branches: frozenset[str]
    term: int
    index: int  # type: ignore[assignment]


class DecisionsModel(TableModel):
    """Models the decision table. Unlike the real table, it also keeps decisions that are behind the horizon."""

    def __init__(self, models: LedgerModel) -> None:
        super().__init__(models)
        self.decided: dict[TxId, ModelDecision] = {}
        self.outstanding: dict[TxId, set[str]] = {}
        self.acknowledged: dict[TxId, dict[str, int]] = {}
        """The log index at which each branch was completed, keyed by txid and branch."""
        self.lost: dict[TxId, int] = {}
        """Transactions whose decision was dropped when the horizon was lowered.

        They can be decided again. Each value is the index of the log entry that lowered the horizon.
        """
        self.closed: dict[TxId, dict[str, int]] = {}

    def apply(self, command: Command, term: int, index: int) -> ModelDecision | None:
        """Apply a Decide, Complete, Close or Settle command. Return the new decision if one was made, else None."""
        match command:
            case Decide(txid, verdict, branches):
                forgets_ms = self.models[HorizonModel].horizon_ms
                if (txid not in self.decided or txid in self.lost) and txid.ms >= forgets_ms:
                    asked = self.models[LocksModel].possibly_prepared(txid) if verdict is Verdict.ABORT else frozenset()
                    if verdict is Verdict.ABORT:
                        asked = asked.union(self.models[SagasModel].steps.get(txid, ()))
                    made = self.decided[txid] = ModelDecision(verdict, asked.union(branches), term, index)
                    if made.branches:
                        self.outstanding[txid] = set(made.branches)
                    return made
            case Complete(acks):
                for txid, branches in acks:
                    for branch in branches:
                        self._complete_branch(txid, branch, index)
            case Close(pairs):
                for txid, branches in pairs:
                    for branch in branches:
                        self._close_branch(txid, branch, index)
            case Settle(pairs):
                recorded = self.models[DamagesModel].damages
                for txid, branches in pairs:
                    for branch in [branch for branch in branches if (txid, branch) in recorded]:
                        self._close_branch(txid, branch, index)
                        self._complete_branch(txid, branch, index)
        return None

    def drop_decisions_in_range(self, low_ms: int, high_ms: int, index: int) -> bool:
        """Mark a range of decisions as lost, because log entry ``index`` lowers the horizon.

        The range covers the txids with timestamps in [``low_ms``, ``high_ms``). A decision is kept if an operator has
        closed one of its branches. If a COMMIT in the range still has an incomplete branch, return False and change
        nothing.
        """
        within = [txid for txid in self.decided if low_ms <= txid.ms < high_ms]
        if any(self.state_at(txid) is State.COMMITTED and self.open_branches(txid) for txid in within):
            return False
        for txid in [txid for txid in within if txid not in self.closed]:
            self.outstanding.pop(txid, None)
            self.lost[txid] = index
        return True

    def _close_branch(self, txid: TxId, branch: str, index: int) -> None:
        if branch in self.outstanding.get(txid, set()) and self.decided[txid].verdict is Verdict.COMMIT:
            self.closed.setdefault(txid, {})[branch] = index
            self._complete_branch(txid, branch, index)

    def _complete_branch(self, txid: TxId, branch: str, index: int) -> None:
        left = self.outstanding.get(txid, set())
        if branch in left:
            left.remove(branch)
            self.acknowledged.setdefault(txid, {})[branch] = index

    def open_branches(self, txid: TxId, index: int = END_OF_LOG) -> set[str]:
        """Return the branches that were not complete after entry ``index``."""
        known = self.decided.get(txid)
        if known is None or known.index > index:
            return set()
        done = self.acknowledged.get(txid)
        if done is None:
            return set(known.branches)
        return {branch for branch in known.branches if done.get(branch, END_OF_LOG) > index or branch not in done}

    def closed_branches(self, txid: TxId, index: int = END_OF_LOG) -> set[str]:
        """Return the branches that an operator had closed by entry ``index``."""
        closed = self.closed.get(txid)
        return set() if closed is None else {branch for branch, at in closed.items() if at <= index}

    def state_at(self, txid: TxId, index: int = END_OF_LOG) -> State:
        """Return the state of ``txid`` on every node that has applied the entries up to ``index``."""
        known = self.decided.get(txid)
        if known is not None and (known.index > index or self.lost.get(txid, index + 1) <= index):
            known = None
        if txid.ms < self.models[HorizonModel].horizon_ms_at(index) and not (
            known is not None
            and known.verdict is Verdict.COMMIT
            and (self.open_branches(txid, index) or self.closed_branches(txid, index))
        ):
            return State.FORGOTTEN
        if known is None:
            return State.UNDECIDED
        return State.COMMITTED if known.verdict is Verdict.COMMIT else State.ABORTED

    def describe_difference(self, ledger: Ledger, txid: TxId, index: int = END_OF_LOG) -> str:
        """Describe how ``ledger`` differs from the model for ``txid`` as of entry ``index``, or return ""."""
        state, found = self.state_at(txid, index), ledger.decision(txid)
        good = ledger.state(txid) is state and (found is None) == (state in (State.FORGOTTEN, State.UNDECIDED))
        if good and found is not None:
            left = self.open_branches(txid, index)
            good = set(found.outstanding) == left and found.index == self.decided[txid].index
            if found.closed or txid in self.closed:
                good = good and {closing.branch for closing in found.closed} == self.closed_branches(txid, index)
        return "" if good else f"says {ledger.state(txid)} ({found}), the log says {state}"

    def find_difference(self, ledger: Ledger, txids: Iterable[TxId]) -> Difference | None:
        for txid in txids:
            if wrong := self.describe_difference(ledger, txid):
                return txid, wrong
        missing = self.expected_contents() - self.read_contents(ledger)
        return (min(missing), "does not list as open what the log leaves open") if missing else None

    def expected_contents(self) -> Any:
        """Return the txids that have outstanding branches and are not forgotten."""
        return {txid for txid, left in self.outstanding.items() if left and self.state_at(txid) is not State.FORGOTTEN}

    def read_contents(self, ledger: Ledger) -> Any:
        """Return the transactions that the ledger lists as open."""
        return {decision.txid for decision in ledger.open_decisions()}


class TicketModel:
    """Models one lock request.

    ``token`` is the fencing token, or 0 while the request is waiting. ``lost`` is true if the request was revoked. A
    revoked request stays in the table until a lease renewal removes it.
    """

    def __init__(self, command: Acquire, since: int) -> None:
        self.key: tuple[str, int] = (command.lease, command.number)
        self.names = set(command.names)
        self.shared = command.shared
        self.flow = command.flow
        self.wounds = command.wounds
        self.txid = None if command.branches is None else TxId.parse(command.lease)
        self.branches = frozenset(command.branches or ())
        self.since = since
        self.token = 0
        self.lost = False
        self.inside = command.txid
        self.kept_for: str | None = None

    def grant(self, token: int) -> None:
        """Grant the locks with the fencing token ``token``.

        Once a submitted transaction has its locks, it runs independently of its program. Its ``flow``, which identifies
        the requesting thread or task, is therefore reset to 0.
        """
        self.token = token
        if self.branches:
            self.flow = 0


class LocksModel(TableModel):
    """Models the lock table naively, by comparing every lock request with every other."""

    def __init__(self, models: LedgerModel) -> None:
        super().__init__(models)
        self.tickets: list[TicketModel] = []
        self.renewed: dict[str, int] = {}
        self.number = 0
        self.tokens: dict[TxId, int] = {}
        """The token of each transaction that has ever held locks."""
        self._kept: set[TicketModel] = set()

    def apply(self, command: Command, term: int, index: int) -> None:
        match command:
            case Acquire():
                if self._accepts_request(command):
                    self.renewed[command.lease] = self._next_sequence_number(index)
                    made = TicketModel(command, self.number)
                    self.tickets.append(made)
                    if not self._blockers(made):
                        made.grant(self.number)
                    elif made.wounds:
                        self._revoke([other for other in self._blockers(made) if self._is_wounded(other, made)])
                        self._grant_unblocked(index)
                    self._end_deadlocks(command.flow, index)
            case Keep(lease, number, txid):
                for ticket in self.tickets:
                    if ticket.key == (lease, number) and ticket.token and not ticket.txid:
                        ticket.kept_for = ticket.kept_for or txid
            case Release():
                gone = {(command.lease, number) for number in command.numbers}
                self._retain_tickets([each for each in self.tickets if each.txid or each.lost or each.key not in gone])
            case Renew():
                if command.lease in self.renewed and not self._is_transaction(command.lease):
                    self.renewed[command.lease] = self._next_sequence_number(index)
                    mine = range(command.below)
                    gone = {(command.lease, number) for number in mine if number not in command.numbers}
                    self._retain_tickets([ticket for ticket in self.tickets if ticket.key not in gone])
            case Expire(leases):
                for lease, renewed in leases:
                    if self.renewed.get(lease) == renewed and not self._is_transaction(lease):
                        self._retain_tickets([ticket for ticket in self.tickets if ticket.key[0] != lease])
                        self._grant_unblocked(index)
            case Break(name, _, newest):
                held = [ticket for ticket in self.tickets if 0 < ticket.token <= newest and name in ticket.names]
                self._revoke([ticket for ticket in held if ticket.txid is None or self._is_decided(ticket.txid)])
        self._end_transactions()
        self._grant_unblocked(index)
        self.tokens.update((ticket.txid, ticket.token) for ticket in self.tickets if ticket.txid and ticket.token)

    def possibly_prepared(self, txid: TxId) -> frozenset[str]:
        """Return the participants that may have received a prepare request for a transaction with locks.

        The result is empty unless the transaction currently holds its locks.
        """
        return next((each.branches for each in self.tickets if each.txid == txid and each.token), frozenset())

    def _accepts_request(self, command: Acquire) -> bool:
        if any(ticket.key == (command.lease, command.number) for ticket in self.tickets):
            return False
        if command.branches is None:
            return not self._is_transaction(command.lease)
        return command.lease not in self.renewed and not self._is_decided(TxId.parse(command.lease))

    def _is_transaction(self, lease: str) -> bool:
        return any(ticket.txid for ticket in self.tickets if ticket.key[0] == lease)

    def _is_decided(self, txid: TxId) -> bool:
        return self.models[DecisionsModel].state_at(txid) is not State.UNDECIDED

    def _end_transactions(self) -> None:
        """Update the lock requests of transactions that have been decided.

        Each request is detached from its flow (the requesting thread or task). A request that is still waiting is
        removed immediately. Granted locks are released once all of the transaction's branches are complete.
        """
        model = self.models[DecisionsModel]
        still_open = model.expected_contents()
        left = []
        for ticket in self.tickets:
            if ticket.txid and self._is_decided(ticket.txid):
                ticket.flow = 0
                if ticket.txid not in still_open or not ticket.token:
                    continue
            left.append(ticket)
        self._retain_tickets(left)

    def _is_wounded(self, other: TicketModel, by: TicketModel) -> bool:
        return other.wounds and not other.kept_for and self._flow_start(other) > self._flow_start(by)

    def _flow_start(self, ticket: TicketModel) -> int:
        """Return the sequence number of the oldest lock request from the same thread or task as ``ticket``.

        Revoked requests are ignored.
        """
        same = [each.since for each in self.tickets if each.flow and each.flow == ticket.flow and not each.lost]
        return min(same, default=ticket.since)

    def _next_sequence_number(self, index: int) -> int:
        self.number = max(index, self.number + 1)
        return self.number

    def _retain_tickets(self, tickets: list[TicketModel]) -> None:
        self.tickets = tickets
        self.renewed = {lease: self.renewed[lease] for lease in {ticket.key[0] for ticket in tickets}}

    def _revoke(self, tickets: list[TicketModel]) -> None:
        for ticket in tickets:
            ticket.token, ticket.lost = 0, True

    def _grant_unblocked(self, index: int) -> None:
        granted = []
        for ticket in self.tickets:
            if not ticket.token and not ticket.lost and not self._blockers(ticket):
                ticket.grant(self._next_sequence_number(index))
                granted.append(ticket)
        before, self._kept = self._kept, {each for each in self.tickets if each.token and each.kept_for}
        changed = {each.kept_for for each in before ^ self._kept}
        waiting = [each for each in self.tickets if each.inside in changed and not each.token and not each.lost]
        for ticket in granted + waiting:
            self._end_deadlocks(ticket.flow, index)

    def _blockers(self, waiter: TicketModel) -> list[TicketModel]:
        """Return the holders and the earlier waiters that ``waiter`` must wait for."""
        own = [each for each in self.tickets if each.token and each.kept_for and each.kept_for == waiter.inside]
        queued = waiter.names.difference(*(each.names for each in own))
        return [
            other
            for other in self.tickets
            if not (other.lost or other in own or (other.shared and waiter.shared))
            and (other.names & waiter.names if other.token else other.since < waiter.since and other.names & queued)
        ]

    def _end_deadlocks(self, flow: int, index: int) -> None:
        while ring := self._find_deadlock_cycle(flow):
            victim = self._youngest_flow(ring)
            self._revoke([ticket for ticket in self.tickets if ticket.flow == victim and not ticket.token])
            self._grant_unblocked(index)

    def _find_deadlock_cycle(self, flow: int) -> set[int]:
        """Return the flows that form a deadlock with ``flow``, directly or through others."""
        waits = [ticket for ticket in self.tickets if not ticket.token and not ticket.lost]
        blocked = [(ticket.flow, other) for ticket in waits for other in self._blockers(ticket)]
        edges = {(one, other.flow) for one, other in blocked}
        for one, other in blocked:
            edges |= {(one, each.flow) for each in waits if other.kept_for and each.inside == other.kept_for}
        edges = {edge for edge in edges if 0 not in edge}
        reached, reaching = ({flow}, {flow})
        for _ in edges:
            reached |= {after for before, after in edges if before in reached}
            reaching |= {before for before, after in edges if after in reaching}
        ring = reached & reaching
        return ring if len(ring) > 1 or (flow, flow) in edges else set()

    def _youngest_flow(self, ring: set[int]) -> int:
        first = {
            flow: min(ticket.since for ticket in self.tickets if ticket.flow == flow and not ticket.lost)
            for flow in ring
        }
        return max(first, key=lambda flow: first[flow])

    def expected_contents(self) -> Any:
        tickets = {each.key: (each.token, each.lost, bool(each.kept_for)) for each in self.tickets}
        return tickets, self.renewed, self.number

    def read_contents(self, ledger: Ledger) -> Any:
        table = ledger[LockTable]
        tickets = {(each.lease, each.number): (each.token, bool(each.why), each.is_kept) for each in table}
        return tickets, {lease.id: lease.renewed for lease in table.leases.values()}, table.number


class SagasModel(TableModel):
    """Models the begun steps of the sagas that are undecided or not yet undone, and their coordinators."""

    def __init__(self, models: LedgerModel) -> None:
        super().__init__(models)
        self.steps: dict[TxId, list[str]] = {}
        self._coordinators: dict[TxId, set[int]] = {}

    def apply(self, command: Command, term: int, index: int) -> None:
        decisions = self.models[DecisionsModel]
        if isinstance(command, BeginStep) and decisions.state_at(command.txid) is State.UNDECIDED:
            steps = self.steps.setdefault(command.txid, [])
            if command.step not in steps:
                steps.append(command.step)
            self._coordinators.setdefault(command.txid, set()).add(command.coordinator)
        for txid in list(self.steps):
            state = decisions.state_at(txid)
            if state is State.COMMITTED or (state is State.ABORTED and not decisions.open_branches(txid)):
                del self.steps[txid], self._coordinators[txid]

    def expected_contents(self) -> Any:
        only = {txid: min(numbers) if len(numbers) == 1 else 0 for txid, numbers in self._coordinators.items()}
        return {txid: (steps, only[txid]) for txid, steps in self.steps.items()}

    def read_contents(self, ledger: Ledger) -> Any:
        return {txid: (list(saga.steps), saga.coordinator) for txid, saga in ledger[Sagas].by_txid.items()}


class LedgerModel:
    """The reference model of a whole ledger, with one ``TableModel`` per table."""

    def __init__(self) -> None:
        models = {model.__name__: model for model in TableModel.__subclasses__()}
        chosen = (models[f"{table.name.title().replace('_', '')}Model"] for table in TABLES)
        self._models: dict[type[TableModel], TableModel] = {model: model(self) for model in chosen}

    def __getitem__[M: TableModel](self, model: type[M]) -> M:
        """Return the instance of the given table model class."""
        return cast("M", self._models[model])

    def replay(self, data: bytes, term: int, index: int) -> None:
        """Apply the next log entry."""
        if data[:1] == engine.MEMBERS:
            for model in self._models.values():
                model.apply_membership(decode_members(data))
        elif data[:1] == engine.REGULAR:
            for command in decode_entry_header(data[1:]).commands():
                self.apply(command, term, index)

    def apply(self, command: Command, term: int, index: int) -> Any:
        """Apply the command to every table model, and return the first result that is not None, if any."""
        made = [model.apply(command, term, index) for model in self._models.values()]
        return next((one for one in made if one is not None), None)

    def find_difference(self, ledger: Ledger, txids: Iterable[TxId]) -> Difference | None:
        """Return the first difference between a node's ledger and this model, or None if they agree."""
        found = (model.find_difference(ledger, txids) for model in self._models.values())
        return next((one for one in found if one is not None), None)


def replay_log(entries: Sequence[bytes], log: Sequence[tuple[int, int]], upto: int) -> LedgerModel:
    """Return a new model with the entries up to ``upto`` applied. ``log`` holds each entry's (term, checksum)."""
    model = LedgerModel()
    for index in range(2, upto + 1):
        model.replay(entries[index], log[index][0], index)
    return model
