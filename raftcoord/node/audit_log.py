"""The text that the audit log (core/tables/audit_log.py) records for each operator request."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from raftcoord import limits
from raftcoord.api import operations
from raftcoord.api.operations import Operation
from raftcoord.api.times import clock_text
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.audit_log import AuditLog
from raftcoord.core.tables.lost_range import RecordLostOutcome
from raftcoord.types import Verdict


def _acknowledged(asked: Any, done: Any, _: Ledger) -> str:
    is_new = done.acknowledged_by == asked.who
    return f"damage of branch {asked.branch} of {asked.txid} acknowledged" if is_new else ""


def _all_acknowledged(asked: Any, done: Any, _: Ledger) -> str:
    count = done.acknowledged
    return f"{count} damages of {asked.branch or 'all branches'} acknowledged" if count else ""


def _closed(asked: Any, count: int, ledger: Ledger) -> str:
    own, of_aborts = [], []
    for txid, names in asked.branches:
        decision = ledger.decision(txid)
        # An ABORT does not record who closed which branch.
        if decision is not None and decision.verdict is Verdict.ABORT:
            of_aborts += [f"{name} of {txid}" for name in names]
        for each in decision.closed if decision else ():
            count -= each.branch in names
            if each.branch in names and (each.who, each.why) == (asked.who, asked.why):
                own.append(f"{each.branch} of {txid}")
    closed = own + of_aborts if count else own
    return f"closed: {', '.join(closed)}" if closed else ""


def _recorded(asked: Any, done: Any, _: Ledger) -> str:
    own = RecordLostOutcome(asked.txid, asked.verdict, asked.branches, asked.who, asked.why, 0)
    return f"outcome of {asked.txid} recorded: {done.state}" if done.reason == own.decision.reason else ""


def _replaced(asked: Any, done: Any, _: Ledger) -> str:
    is_own = done["who"] == asked.who
    return f"state of participant {asked.name} replaced: {done['before']} by {done['identity']}" if is_own else ""


def _lowered(asked: Any, done: Any, _: Ledger) -> str:
    after = f", with --after {clock_text(asked.after_ms)}" if asked.after_ms else ""
    return f"horizon lowered from {clock_text(done['was_ms'])} to {clock_text(done['horizon_ms'])}{after}"


def _raised(_: Any, done: Any, ledger: Ledger) -> str:
    was, version = done["was"], done["version"]
    return f"version of the cluster raised from {was} to {version}" if was < version else ""


def _members_changed(asked: Any, done: Any, ledger: Ledger) -> str:
    """Describe a membership change only once, because clients retry after removing the leader or losing a reply."""
    what = f"members: {asked.step} of node {asked.node} (epoch {done['epoch']})"
    return "" if any(act.what == what for act in ledger[AuditLog].newest()) else what


def invitation_text(asked: operations.RecordInvitationRequest, ledger: Ledger) -> str:
    """Return the text for an invitation's audit entry, or "" if an interrupted command has recorded it already."""
    what = f"members: node {asked.node} {asked.what}"[: limits.REASON_LENGTH_MAX]
    return "" if any(act.what == what for act in ledger[AuditLog].newest()) else what


_ACTS: Final[Mapping[Operation[Any, Any], Callable[[Any, Any, Ledger], str]]] = {
    operations.ACKNOWLEDGE: _acknowledged,
    operations.ACKNOWLEDGE_ALL: _all_acknowledged,
    operations.CLOSE: _closed,
    operations.RECORD_OUTCOME: _recorded,
    operations.CHANGE_MEMBERS: _members_changed,
    operations.LOWER_HORIZON: _lowered,
    operations.RAISE_VERSION: _raised,
    operations.REPLACE_PARTICIPANT: _replaced,
    operations.FORGET_PARTICIPANT: lambda asked, *_: f"participant {asked.name} forgotten",
    operations.BREAK_LOCK: lambda asked, *_: f"lock {asked.name!r} broken",
}
"""Formatters keyed by operation. Each takes the request and its result, and returns "" if nothing changed."""


def audit_text_of(operation: Operation[Any, Any]) -> Callable[[Any, Any, Ledger], str] | None:
    """Return the function that makes the log text for ``operation``, or None if the operation is not logged."""
    read = _ACTS.get(operation)
    return None if read is None else lambda asked, done, ledger: read(asked, done, ledger)[: limits.REASON_LENGTH_MAX]
