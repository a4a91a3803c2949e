"""The text that the audit log (core/tables/audit_log.py) records for each operator request."""

from collections.abc import Callable, Mapping
from typing import Any, Final

from raftcoord import limits
from raftcoord.api import operations
from raftcoord.api.operations import Operation
from raftcoord.api.reports.times import format_timestamp
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.audit_log import AuditLog
from raftcoord.core.tables.lost_range import RecordLostOutcome
from raftcoord.types import State, Verdict


def _format_acknowledge(request: Any, result: Any, _: Ledger) -> str:
    is_new = result.acknowledged_by == request.who
    return f"damage of branch {request.branch} of {request.txid} acknowledged" if is_new else ""


def _format_acknowledge_all(request: Any, result: Any, _: Ledger) -> str:
    count = result.acknowledged
    return f"{count} damages of {request.branch or 'all branches'} acknowledged" if count else ""


def _format_close(request: Any, count: int, ledger: Ledger) -> str:
    own = []
    of_aborts = []
    for txid, names in request.branches:
        decision = ledger.decision(txid)
        # An ABORT does not record who closed which branch.
        if decision is not None and decision.verdict is Verdict.ABORT:
            of_aborts += [f"{name} of {txid}" for name in names]
        for each in decision.closed if decision else ():
            count -= each.branch in names
            if each.branch in names and (each.who, each.why) == (request.who, request.why):
                own.append(f"{each.branch} of {txid}")
    closed = own + of_aborts if count else own
    return f"closed: {', '.join(closed)}" if closed else ""


def _format_record_outcome(request: Any, result: Any, _: Ledger) -> str:
    own = RecordLostOutcome(request.txid, request.verdict, request.branches, request.who, request.why, 0)
    return f"outcome of {request.txid} recorded: {result.state}" if result.reason == own.decision.reason else ""


def _unless_logged(what: str, ledger: Ledger) -> str:
    """Return ``what``, or "" if the audit log already has an entry with this text."""
    return "" if any(act.what == what for act in ledger[AuditLog].iter_newest_first()) else what


def _format_finish_branch(request: Any, _: Any, ledger: Ledger) -> str:
    what = f"outcome of branch {request.branch} of {request.txid} chosen: {State(request.verdict)}"
    return _unless_logged(what, ledger)


def _format_release_held(request: Any, result: Any, _: Ledger) -> str:
    choice = "to be called again" if request.calls_again else "as repaired"
    what = f"held branch {request.branch} of {request.txid} released {choice}"
    if "problem" in result:
        return "" if result.get("is_refused") else f"{what}, but not confirmed"
    return what if result.get("is_released") else ""


def _format_replace(request: Any, result: Any, ledger: Ledger) -> str:
    what = f"state of participant {request.name} replaced: {result['before']} by {result['identity']}"
    # An entry that is older than the binding belongs to an earlier replacement between the same states.
    is_logged = any(act.what == what and act.key.ms >= result["at_ms"] for act in ledger[AuditLog].iter_newest_first())
    return what if result["who"] == request.who and not is_logged else ""


def _format_lower_horizon(request: Any, result: Any, _: Ledger) -> str:
    after = f", with --after {format_timestamp(request.after_ms)}" if request.after_ms else ""
    return (
        f"horizon lowered from {format_timestamp(result['was_ms'])} to {format_timestamp(result['horizon_ms'])}{after}"
    )


def _format_raise_version(_: Any, result: Any, ledger: Ledger) -> str:
    was = result["was"]
    version = result["version"]
    return f"version of the cluster raised from {was} to {version}" if was < version else ""


def _format_rebind_keys(request: Any, result: Any, ledger: Ledger) -> str:
    if not request.keys:
        return ""
    first = f"the first has the digest {request.keys[0].digest} and the time {result['times_ms'][0]}"
    return _unless_logged(f"keys bound after a check: {len(request.keys)}; {first}", ledger)


def _format_allow_keys(_: Any, result: Any, ledger: Ledger) -> str:
    return f"new keys without a time allowed after the {result['ended']}" if result["ended"] else ""


def _format_member_change(request: Any, result: Any, ledger: Ledger) -> str:
    """Return the audit log text for a membership change, or "" if the change is already logged.

    The same change can arrive twice, because clients repeat the request after removing the leader or losing a response.
    """
    what = f"members: {request.step} of node {request.node} (epoch {result['epoch']})"
    return _unless_logged(what, ledger)


def format_invitation_entry(request: operations.RecordInvitationRequest, ledger: Ledger) -> str:
    """Return the text for an invitation's audit entry, or "" if an interrupted command has recorded it already."""
    what = f"members: node {request.node} {request.what}"[: limits.REASON_LENGTH_MAX]
    return _unless_logged(what, ledger)


_FORMATTERS: Final[Mapping[Operation[Any, Any], Callable[[Any, Any, Ledger], str]]] = {
    operations.ACKNOWLEDGE: _format_acknowledge,
    operations.ACKNOWLEDGE_ALL: _format_acknowledge_all,
    operations.CLOSE: _format_close,
    operations.RECORD_OUTCOME: _format_record_outcome,
    operations.FINISH_BRANCH: _format_finish_branch,
    operations.RELEASE_HELD: _format_release_held,
    operations.CHANGE_MEMBERS: _format_member_change,
    operations.LOWER_HORIZON: _format_lower_horizon,
    operations.RAISE_VERSION: _format_raise_version,
    operations.REBIND_KEYS: _format_rebind_keys,
    operations.ALLOW_KEYS: _format_allow_keys,
    operations.REPLACE_PARTICIPANT: _format_replace,
    operations.FORGET_PARTICIPANT: lambda request, *_: f"participant {request.name} forgotten",
    operations.BREAK_LOCK: lambda request, was_held, _: f"lock {request.name!r} broken" if was_held else "",
}
"""Audit text formatters, keyed by operation.

Each takes the request, its result and the ledger. It returns "" if there is nothing to record.
"""


def get_audit_formatter(operation: Operation[Any, Any]) -> Callable[[Any, Any, Ledger], str] | None:
    """Return the function that makes the log text for ``operation``, or None if the operation is not logged."""
    read = _FORMATTERS.get(operation)
    return (
        None
        if read is None
        else lambda request, result, ledger: read(request, result, ledger)[: limits.REASON_LENGTH_MAX]
    )
