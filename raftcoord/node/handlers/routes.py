"""Maps each operation in api/operations.py to its handler."""

from raftcoord.api import operations
from raftcoord.node.access.revocations import RevocationHandlers
from raftcoord.node.handlers.calls import ParticipantCalls
from raftcoord.node.handlers.decisions import DecideHandler
from raftcoord.node.handlers.inspection import InspectionRelay
from raftcoord.node.handlers.keys import KeyHandlers
from raftcoord.node.handlers.lookups import LookUpRelay
from raftcoord.node.handlers.losses import LossHandlers
from raftcoord.node.handlers.operators import OperatorHandlers
from raftcoord.node.handlers.requests import RequestHandlers
from raftcoord.node.handlers.watches import OutcomeWatchers
from raftcoord.node.locks.handlers import LockHandlers
from raftcoord.node.transactions.commit_pauses import CommitPauses
from raftcoord.node.transactions.handoff import Handoff
from raftcoord.node.transactions.ticket_keys import TicketKeys


def add_routes(
    handlers: RequestHandlers,
    operators: OperatorHandlers,
    pauses: CommitPauses,
    watchers: OutcomeWatchers,
    decisions: DecideHandler,
    calls: ParticipantCalls,
    locks: LockHandlers,
    look_ups: LookUpRelay,
    revocations: RevocationHandlers,
    ticket_keys: TicketKeys,
    handoff: Handoff,
    losses: LossHandlers,
    keys: KeyHandlers,
    inspections: InspectionRelay,
) -> None:
    """Register a handler for every operation in ``handlers``."""
    add = handlers.add
    add_local_read = handlers.add_local_read
    add(operations.SUBMIT, handlers.submit)
    add(operations.SAGA, handlers.saga)
    add(operations.ALIVE, handlers.heartbeats.on_heartbeat)
    add(operations.STATUS, handlers.status)
    add(operations.STATUS_OF_BRANCH, handlers.status_of_branch)
    add(operations.RESOLVE, handlers.resolve)
    add(operations.RESOLVE_BRANCH, handlers.resolve_branch)
    add(operations.COMPLETE, handlers.complete)
    add(operations.COMPLETE_MANY, handlers.complete_many)
    add(operations.PAUSE_COMMITS, pauses.handle_request)
    add(operations.NODE, handlers.describe)
    add_local_read(operations.TRANSACTIONS, handlers.list_transactions)
    add(operations.FINISHED, handlers.list_finished)
    add_local_read(operations.SHOW, handlers.show)
    add(operations.TRACE, handlers.trace)
    add(operations.REPORT_DAMAGE, handlers.report_damage)
    add(operations.REPORT, handlers.reports.on_report)
    add(operations.POSTPONED, handlers.report_postponed)
    add(operations.UNDONE, handlers.report_undone)

    add_local_read(operations.DAMAGES, operators.list_damages)
    add_local_read(operations.ACTS, operators.list_audit_log)
    add(operations.ACKNOWLEDGE, operators.acknowledge)
    add(operations.ACKNOWLEDGE_ALL, operators.acknowledge_all)
    add(operations.CLOSE, operators.close_branch)
    add(operations.RECORD_OUTCOME, operators.record_outcome)
    add(operations.FOUND, operators.found)
    add(operations.CHANGE_MEMBERS, operators.change_members)
    add(operations.RECORD_INVITATION, operators.record_invitation)
    add(operations.LOWER_HORIZON, operators.lower_horizon)
    add(operations.RAISE_VERSION, operators.raise_version)
    add_local_read(operations.PARTICIPANTS, operators.list_participants)
    add(operations.REPLACE_PARTICIPANT, operators.replace_participant)
    add(operations.FORGET_PARTICIPANT, operators.forget_participant)

    add(operations.LIST_PREPARED, inspections.list_prepared)
    add(operations.READ_PREPARED, inspections.read_prepared)
    add(operations.RELEASE_HELD, inspections.release_held)
    add(operations.RETRY_OUTCOMES, inspections.retry_outcomes)

    add(operations.REPORT_LOSS, losses.report_loss)
    add(operations.LATEST_COMMITS, losses.list_latest_commits)
    add(operations.FINISH_BRANCH, losses.finish_branch)

    add(operations.BIND_KEY, keys.bind)
    add(operations.FIND_KEY, keys.find)
    add(operations.REBIND_KEYS, keys.rebind)
    add(operations.ALLOW_KEYS, keys.allow)

    add(operations.AWAIT, watchers.await_outcome)
    add_local_read(operations.WATCH, watchers.watch)
    add(operations.IN_FLIGHT, watchers.in_flight)

    add(operations.DECIDE, decisions.decide)

    add(operations.CALL, calls.call)
    add(operations.TAKE_BACK, calls.take_back)
    add(operations.FINISH, calls.finish)
    add(operations.TICKET_KEY, ticket_keys.describe)
    add(operations.POLL_OUTCOMES, handoff.poll)

    add(operations.LOOK_UP, look_ups.look_up)
    add(operations.POLL_LOOK_UPS, look_ups.poll)
    add(operations.LOOK_UP_RESULT, look_ups.on_result)

    add(operations.LOCK, locks.lock)
    add(operations.KEEP_LOCK, locks.keep)
    add(operations.UNLOCK, locks.unlock)
    add(operations.RENEW, locks.renew)
    add_local_read(operations.LOCKS, locks.list_locks)
    add(operations.LOCK_TOKEN, locks.lock_token)
    add(operations.BREAK_LOCK, locks.break_lock)

    add(operations.REVOCATIONS, revocations.describe)
    add(operations.REVOKE, revocations.revoke)
