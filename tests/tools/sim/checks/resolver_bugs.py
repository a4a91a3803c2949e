"""Injected bugs in the resolver and the transaction block. Only seeds with databases can expose them."""

from dataclasses import replace
from typing import Any, Final

from raftcoord.client.txn.calls import ParticipantCalls
from raftcoord.client.txn.commit import CommitProtocol
from raftcoord.databases.gid import Gid
from raftcoord.databases.mariadb.dialect import XAER_NOTA, MariaDb
from raftcoord.databases.postgresql.dialect import PostgreSql
from raftcoord.databases.protocols import BranchStatus, SqlError, Statement
from raftcoord.errors import Declined, InDoubt
from raftcoord.node.handlers.decisions import DecideHandler
from raftcoord.resolver.holds import BranchHolders
from raftcoord.resolver.open_decisions import OpenDecisions
from raftcoord.resolver.prepared import PreparedBranches
from raftcoord.types import Answer, Outcome, State
from tests.consensus.injected_bugs import Plant, replacing

RESOLVING: Final[dict[str, Plant]] = {}


def plant(name: str, *replaced: tuple[Any, str, Any]) -> None:
    RESOLVING[name] = replacing(*replaced)


# -- what the resolver asks -------------------------------------------------------------------------------------------


def _not_decided_is_aborted(self: Any, gid: Gid, *, final: bool) -> Answer:
    answer: Answer = self._context.ledger.status(gid.txid)
    return replace(answer, state=State.ABORTED) if final and answer.state is State.UNDECIDED else answer


plant("the resolver takes absence for an abort", (PreparedBranches, "_fetch_outcome", _not_decided_is_aborted))


def _old_is_aborted(self: Any, gid: Gid, *, final: bool) -> Answer:
    return Answer(gid.txid, State.ABORTED, "it is old", 0, 0) if final else _ask(self, gid, final=False)


_ask = PreparedBranches._fetch_outcome
plant("the resolver rolls back by age, unasked", (PreparedBranches, "_fetch_outcome", _old_is_aborted))

_LONG_MS: Final = 30_000


def _abort_by_local_clock(self: Any, gid: Gid, *, final: bool) -> Answer:
    old = self._context.ledger._client._settings.env.wall_ms() - gid.txid.ms > _LONG_MS
    return Answer(gid.txid, State.ABORTED, "it is old", 0, 0) if old else _ask(self, gid, final=final)


plant("the resolver rolls back what is old by its clock", (PreparedBranches, "_fetch_outcome", _abort_by_local_clock))


def _resolve_without_branch(self: Any, gid: Gid, *, final: bool) -> Answer:
    answer: Answer = self._context.ledger.resolve(gid.txid) if final else self._context.ledger.status(gid.txid)
    return answer


plant(
    "the resolver asks for the transaction, not for the branch",
    (PreparedBranches, "_fetch_outcome", _resolve_without_branch),
)


def _claim_foreign_branches(self: Any, each: Any) -> bool:
    return bool(each.gid.branch == self._context.name and each.here)


plant(
    "the resolver finishes branches of another cluster",
    (PreparedBranches, "_is_responsible_for", _claim_foreign_branches),
)

# -- what it believes -------------------------------------------------------------------------------------------------


def _unknown_is_done(self: Any, gid: Gid) -> Any:
    try:
        yield Statement(f"XA COMMIT {gid.xid}", outside=True)
    except SqlError as error:
        if error.code != XAER_NOTA:
            raise
        return BranchStatus.COMMITTED
    return (yield from self.read_branch_status(gid))


plant("1397 is taken for success", (MariaDb, "commit_prepared", _unknown_is_done))
plant("the resolver ends a branch whose session exists", (BranchHolders, "postpone_if_held", lambda *given: False))
plant("nobody reads the open decisions", (OpenDecisions, "fetch", lambda self, thorough: iter(())))


# -- what a program does ----------------------------------------------------------------------------------------------


async def _roll_back_when_in_doubt(self: Any) -> Any:
    try:
        return await _decide(self)
    except InDoubt as error:
        await self._tx.enlistments.roll_back_all()
        raise self._tx.errors.make_aborted(str(error)) from None


async def _commit_when_in_doubt(self: Any) -> Any:
    try:
        return await _decide(self)
    except InDoubt:
        return Outcome(self._txid, True, "", 0, 0)


def _treat_writer_as_read_only(self: Any, gid: Gid, **_: bool) -> Any:
    yield Statement(f"SELECT 1 FROM raftcoord.marks WHERE gid = '{gid}'", reads=True)
    return True


def _commit_in_one_phase(self: Any, gid: Gid, within_s: float) -> Any:
    yield Statement(f"XA END {gid.xid}")
    yield Statement(f"XA COMMIT {gid.xid} ONE PHASE")


plant(
    "MariaDB commits a single branch in one phase",
    (MariaDb, "commits_alone", True),
    (MariaDb, "commit_one_phase", _commit_in_one_phase),
)
plant("a branch that has written is not prepared", (PostgreSql, "has_no_writes", _treat_writer_as_read_only))

_decide = CommitProtocol._decide
plant("a program rolls back what is in doubt", (CommitProtocol, "_decide", _roll_back_when_in_doubt))
plant("a program commits what is in doubt", (CommitProtocol, "_decide", _commit_when_in_doubt))

# -- participants that a program calls --------------------------------------------------------------------------------

plant("the decision omits a participant that was called", (ParticipantCalls, "names", property(lambda self: ())))


async def _no_is_silence(self: Any, participant: str, *arguments: Any) -> Any:
    try:
        return await _call(self, participant, *arguments)
    except Declined:
        self.prepared.append(participant)
        return None


_call = ParticipantCalls.call
plant("a participant that voted no is named in the decision", (ParticipantCalls, "call", _no_is_silence))


def _deliver_before_decision(self: Any, request: Any, ledger: Any, answer: Any) -> None:
    for branch in request.branches:
        if self._sessions.is_connected(branch):
            self._delivery.deliver(request.txid, request.verdict, branch)
    _propose(self, request, ledger, answer)


_propose = DecideHandler._propose
plant(
    "a participant that was called is told COMMIT before the decision",
    (DecideHandler, "_propose", _deliver_before_decision),
)
