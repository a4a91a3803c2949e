"""The outcomes that a node delivers to one participant (delivery.py).

Retries wait in queues that pause after a failure (retry_queue.py). There are three, so that a costly outcome does not
delay a cheap one:

    brief       it has failed quickly, or has not reached the participant
    doubtful    it has failed slowly once, or this node has taken it over without knowing its past
    stuck       several failed attempts have cost _STUCK_S

If a branch answers that it cannot carry out the outcome, that is damage. It is recorded in the ledger and logged once
as critical, and never counts as an acknowledgement. The node continues to send the outcome, slowly and without delaying
others, until the branch carries it out or an operator acknowledges the damage.

The abort of a saga's step waits here until the ledger has the later steps' acknowledgements (core/tables/sagas.py).
"""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from raftcoord import limits
from raftcoord._internal.backoff import backoff
from raftcoord._internal.logs.sanitize import sanitize
from raftcoord.api.messages.voters import NOT_VOTER
from raftcoord.core.losses import is_from_replaced_store
from raftcoord.core.participant import FAILING_OUTCOME_ADVICE
from raftcoord.core.repairs import damage_limit_message
from raftcoord.core.tables.damages import LOSS_CODE, Heuristic
from raftcoord.core.tables.decisions import Result
from raftcoord.core.tables.sagas import Sagas
from raftcoord.core.turns import Turns
from raftcoord.errors import Overloaded, RaftcoordError, Unavailable
from raftcoord.node.participants.sessions import DeliveryFailure, ParticipantSession
from raftcoord.node.participants.voters import Voter
from raftcoord.node.timers import Timer
from raftcoord.node.transactions.retry_queue import RetryQueue
from raftcoord.rpc import codes
from raftcoord.telemetry.events import Acknowledged, Damaged, Delivering, Postponed
from raftcoord.types import State, TxId, Verdict
lazy from raftcoord.node.transactions.delivery import Delivery

log: Final = logging.getLogger("raftcoord.node")

OnAcknowledged = Callable[[], None]

_VERB_BY_VERDICT: Final = {Verdict.COMMIT: "commit", Verdict.ABORT: "abort"}
_ABORT_AFTER_COMMIT: Final = (Verdict.ABORT, "already_committed")
_DAMAGE_RESPONSES: Final = {(Verdict.COMMIT, "not_prepared"), _ABORT_AFTER_COMMIT}
_RECORD_DEADLINE_MS: Final = 5_000

_STUCK_S: Final = 0.5
"""The cost of failed attempts from which an outcome counts as slow (s). Each counts as at least a tenth of it."""

_STUCK_IN_FLIGHT_MAX: Final = 8
"""Stuck outcomes may all fail slowly again, so few are sent together even after several have succeeded."""


def _is_damage(verdict: Verdict, failure: DeliveryFailure) -> bool:
    return failure.is_lost or (verdict, failure.code) in _DAMAGE_RESPONSES


def _measure_s(failure: DeliveryFailure, elapsed_s: float) -> float:
    """Return for how long a failed attempt has occupied its instance."""
    return elapsed_s if failure.took_s is None else min(failure.took_s, elapsed_s)


class _PendingDelivery:
    """The delivery of one outcome to one branch.

    The request is in flight while ``session`` is set, and in backoff if only ``timer`` is set. ``queue`` is the retry
    queue of its current or next attempt. ``is_waiting`` is true while only a change of the ledger can continue it.

    ``is_searched`` is true once ``voter`` has the search's result for the next attempt. ``is_voter_lost`` is true once
    the request has been left unanswered.

    A late error of an attempt up to ``excused_attempt`` causes no pause. Its instance was silent, or a later attempt
    has shown what the function costs, so the request has spent its time in a queue.
    """

    __slots__ = (
        "asked_at",
        "attempt",
        "client_tag",
        "cost_s",
        "excused_attempt",
        "failures",
        "is_damaged",
        "is_recorded",
        "is_recovered",
        "is_searched",
        "is_voter_lost",
        "is_waiting",
        "on_acknowledged",
        "queue",
        "session",
        "timer",
        "txid",
        "verdict",
        "voter",
    )

    def __init__(self, txid: TxId, verdict: Verdict, client_tag: int, is_recovered: bool) -> None:
        self.txid = txid
        self.verdict = verdict
        self.client_tag = client_tag
        self.is_recovered = is_recovered
        self.on_acknowledged: tuple[OnAcknowledged, ...] = ()
        self.session: ParticipantSession | None = None
        self.timer: Timer | None = None
        self.queue: _Retries | None = None
        self.is_waiting = False
        self.attempt = 0
        self.excused_attempt = 0
        self.failures = 0
        self.cost_s = 0.0
        self.is_damaged = False
        self.is_recorded = False
        self.voter: Voter | None = None
        self.is_searched = False
        self.is_voter_lost = False
        self.asked_at = 0.0


_Retries = RetryQueue[_PendingDelivery]


class DeliveryQueue:
    """The delivery queue of one participant."""

    def __init__(self, delivery: Delivery, name: str) -> None:
        self._delivery = delivery
        self._timers = delivery.timers
        self._bounds: Final = delivery.bounds
        self._name = name
        self._ready: Turns[_PendingDelivery] = Turns()
        pause_s_min = self._bounds.delivery_retry_ms_min / 1000
        running_max = max(1, self._bounds.deliveries_in_flight_max // 2)
        self._brief = _Retries(pause_s_min, running_max=running_max, tolerated=2)
        self._doubtful = _Retries(pause_s_min, running_max=running_max, tolerated=2)
        self._stuck = _Retries(pause_s_min, running_max=_STUCK_IN_FLIGHT_MAX, tolerated=0)
        self._queues = (self._brief, self._doubtful, self._stuck)
        self._send_timer: Timer | None = None
        self._damaged = 0
        self._waiting = 0
        self.in_flight = 0
        self.pending: dict[TxId, _PendingDelivery] = {}

    def count_stalled(self) -> int:
        """Return the number of pending outcomes that may never complete."""
        return self._damaged + self._waiting + self._stuck.count

    def add(
        self, txid: TxId, verdict: Verdict, on_acknowledged: OnAcknowledged | None, client_tag: int, is_recovered: bool
    ) -> None:
        outcome = self.pending.get(txid)
        if outcome is None:
            outcome = _PendingDelivery(txid, verdict, client_tag, is_recovered)
            self.pending[txid] = outcome
            self._enqueue(outcome)
            if len(self.pending) > self._bounds.deliveries_pending_max:
                self._drop_oldest()
        elif outcome.is_waiting:
            self._enqueue(outcome)
        if on_acknowledged is not None:
            outcome.on_acknowledged += (on_acknowledged,)
        if is_recovered:  # a backlog is queued before its first outcome is chosen
            self._send_at(self._timers.time())
        else:
            self._send_ready()

    def retry_now(self, txids: Sequence[TxId] = ()) -> None:
        """Send the outcomes of ``txids`` ahead of all retries. Without txids, end all backoffs and pauses."""
        chosen = [self.pending[txid] for txid in txids if txid in self.pending]
        for outcome in chosen if txids else self.pending.values():
            if outcome.session is None and outcome.timer is not None:
                self._timers.cancel(outcome.timer)
                self._enqueue(outcome)
        for outcome in chosen:
            if outcome.queue is not None and outcome.queue.remove(outcome):
                self._ready.add(outcome.client_tag, outcome)
        if not txids:
            for queue in self._queues:
                queue.resume()
        self._send_ready()

    def on_outage_ended(self) -> None:
        """End the pauses, but only once. The failing outcome may have caused the outage, and would cause the next."""
        for queue in self._queues:
            queue.resume_on_trial(self._timers.time())
        self._send_ready()

    # -- waiting --------------------------------------------------------------------------------------------------

    def _enqueue(self, outcome: _PendingDelivery) -> None:
        """Queue the outcome for its next attempt, unless it must wait for the undo of a later step."""
        outcome.timer = None
        if outcome.is_waiting:
            outcome.is_waiting = False
            self._waiting -= 1
        if self._delivery.replica.ledger[Sagas].find_awaited_step(outcome.txid, self._name) is not None:
            self._wait_for_ledger(outcome)
        elif outcome.failures or outcome.is_recovered:
            outcome.queue = self._choose_queue(outcome)
            is_urgent = outcome.queue is self._doubtful and not outcome.is_recovered  # ahead of an inherited backlog
            outcome.queue.add(outcome, outcome.failures, is_urgent=is_urgent)
            self._watch_ledger(outcome)
        else:
            self._ready.add(outcome.client_tag, outcome)

    def _choose_queue(self, outcome: _PendingDelivery) -> _Retries:
        if outcome.is_damaged or (outcome.failures and outcome.cost_s < _STUCK_S):
            return self._brief
        return self._stuck if outcome.failures > 1 else self._doubtful

    def _retry(self, outcome: _PendingDelivery) -> None:
        self._enqueue(outcome)
        self._send_ready()

    def _wait_for_ledger(self, outcome: _PendingDelivery) -> None:
        outcome.is_waiting = True
        self._waiting += 1
        self._watch_ledger(outcome)

    def _watch_ledger(self, outcome: _PendingDelivery) -> None:
        self._delivery.watch.add(outcome.txid, self._name, partial(self._on_ledger_change, outcome))

    def _on_ledger_change(self, outcome: _PendingDelivery) -> None:
        if outcome.session is not None or self.pending.get(outcome.txid) is not outcome:
            return
        if self._is_acknowledged(outcome) or (outcome.is_waiting and self._is_forgotten(outcome.txid)):
            self._complete_delivery(outcome)
        elif outcome.is_waiting:
            self._enqueue(outcome)
        self._send_ready()

    # -- sending --------------------------------------------------------------------------------------------------

    def _send_ready(self) -> None:
        while self.in_flight < self._bounds.deliveries_in_flight_max:
            has_retries = self._brief.count or self._doubtful.count or self._stuck.count
            queue = self._find_due_queue() if has_retries else None
            if queue is None and not self._ready.count:
                return
            session = self._delivery.sessions.pick(self._name, for_outcome=True)
            if session is None:
                return
            outcome = self._ready.pop() if queue is None else queue.pop()
            if self.pending.get(outcome.txid) is not outcome or (queue is not None and self._end_retries(outcome)):
                continue
            if self._route(outcome):
                self._send(outcome, session if outcome.voter is None else outcome.voter.session)
            else:
                on_voter = partial(self._on_voter, outcome)
                is_aborted = outcome.verdict is Verdict.ABORT
                self._delivery.voters.search(self._name, outcome.txid, on_voter, is_aborted=is_aborted)

    def _find_due_queue(self) -> _Retries | None:
        """Return a retry queue whose next outcome is due. Otherwise, set a timer for the end of a pause."""
        now = self._timers.time()
        queues = [queue for queue in self._queues if queue.count]
        if due := next((queue for queue in queues if queue.is_due(now)), None):
            return due
        if pauses := [queue.paused_until for queue in queues if queue.paused_until > now]:
            self._send_at(min(pauses))
        return None

    def _send_at(self, when: float) -> None:
        self._timers.cancel(self._send_timer)
        self._send_timer = self._timers.call_at(when, self._send_ready)

    def _end_retries(self, outcome: _PendingDelivery) -> bool:
        """Stop retrying the outcome if it is finished, or if that is another party's work. Return whether it is."""
        delivery = self._delivery
        if self._is_acknowledged(outcome):
            self._complete_delivery(outcome)
            return True
        if not (outcome.cost_s or outcome.is_damaged or outcome.is_recovered):  # the participant has not tried it yet
            return False
        if delivery.find_awaited(outcome.txid, self._name):
            is_handed_over = delivery.is_left_to_leader(self._name)
        else:  # the instance whose function has failed queries it again
            is_handed_over = outcome.cost_s > 0 and not outcome.on_acknowledged
        if is_handed_over and outcome.on_acknowledged:
            self._leave_queue(outcome)
            self._wait_for_ledger(outcome)
        elif is_handed_over:
            self._remove_pending(outcome)
        return is_handed_over

    def _route(self, outcome: _PendingDelivery) -> bool:
        """Set the next attempt's voter, or None if any instance may get it. Return False if that needs a search."""
        was_searched = outcome.is_searched
        outcome.is_searched = False
        if outcome.is_voter_lost:
            outcome.voter = None
            return True
        if was_searched and (outcome.voter is None or outcome.voter.session.keeps_branches):
            return True
        voters = self._delivery.voters
        outcome.voter = voters.take_recorded(self._name, outcome.txid)
        return outcome.voter is not None or not voters.needs_search(self._name)

    def _on_voter(self, outcome: _PendingDelivery, voter: Voter | None) -> None:
        outcome.voter = voter
        outcome.is_searched = True
        self._ready.add(outcome.client_tag, outcome)
        self._send_ready()

    def _send(self, outcome: _PendingDelivery, session: ParticipantSession) -> None:
        self.in_flight += 1
        outcome.session = session
        outcome.asked_at = self._timers.time()
        outcome.attempt += 1
        # The time for which the instance has left the prepare unanswered counts too.
        since = session.open_prepares.get(outcome.txid, outcome.asked_at)
        check_at = since + self._bounds.delivery_answer_ms / 2000
        outcome.timer = self._timers.call_at(check_at, partial(self._check_instance, outcome, session, since))
        events = self._delivery.events
        if events.transactions_wanted:
            events.emit(Delivering(outcome.txid, self._name, outcome.verdict))
        on_response = partial(self._on_response, session, outcome, outcome.attempt, outcome.asked_at)
        is_conditional = outcome.voter is not None and outcome.voter.is_conditional
        session.endpoint.finish(outcome.txid, outcome.verdict, on_response, is_conditional)

    def _check_instance(self, outcome: _PendingDelivery, session: ParticipantSession, since: float) -> None:
        """Check on an instance that has not responded. If it answers a probe, it has a backlog or a slow function."""
        now = self._timers.time()
        answer_s = self._bounds.delivery_answer_ms / 1000
        last_sign_at = max(since, session.responsive_at, session.probed_at)
        silent_at = max(last_sign_at + answer_s, outcome.asked_at + answer_s / 5)  # it gets at least one probe
        lost_at = min(silent_at, since + limits.VOTER_WAIT_MS / 1000)
        if now < lost_at and not session.has_outage:
            session.probe(self._timers.time)
            check_at = min(lost_at, now + answer_s / 2)
            outcome.timer = self._timers.call_at(check_at, partial(self._check_instance, outcome, session, since))
        else:
            session.is_silent = now >= silent_at
            if session.is_silent:
                outcome.excused_attempt = outcome.attempt
            self._on_timeout(outcome, session)

    def _on_timeout(self, outcome: _PendingDelivery, session: ParticipantSession) -> None:
        """Send the outcome to another instance, if there is one. After a second slow attempt, that is paced."""
        other = self._delivery.sessions.pick(self._name, but=session, for_outcome=True)
        if other is None or other.has_outage:
            if outcome.queue is not None and outcome.queue.release(outcome):
                cost_s = 0.0 if session.is_silent else self._timers.time() - outcome.asked_at
                self._pause_retries(outcome.queue, cost_s / session.parallel_calls)
            outcome.timer = self._timers.call_after(
                self._bounds.delivery_answer_ms, partial(self._on_timeout, outcome, session)
            )
        elif outcome.is_voter_lost and not session.is_silent:
            self._end_attempt(outcome)
            self._back_off(outcome, session, self._timers.time() - outcome.asked_at)
        else:
            self._end_attempt(outcome)
            outcome.failures += 1
            outcome.is_voter_lost = True
            outcome.voter = None
            self._send(outcome, other)
        self._send_ready()

    # -- answers --------------------------------------------------------------------------------------------------

    def _on_response(
        self,
        session: ParticipantSession,
        outcome: _PendingDelivery,
        attempt: int,
        asked_at: float,
        failure: DeliveryFailure | None,
    ) -> None:
        now = session.responsive_at = self._timers.time()
        session.is_silent = False
        if failure is None:
            session.failed_outcomes.end()
        elif failure.code == NOT_VOTER:
            pass
        elif outcome.failures:
            session.failed_outcomes.add_repeat(now)
        elif not _is_damage(outcome.verdict, failure):
            session.failed_outcomes.add(now)
        if self.pending.get(outcome.txid) is not outcome:
            return
        if failure is None:
            events = self._delivery.events
            if events.transactions_wanted:
                events.emit(Acknowledged(outcome.txid, self._name))
            self._delivery.completion.add_participant_commit(outcome.txid, self._name, session.identity)
            self._delivery.completion.add(outcome.txid, self._name)
            if outcome.queue is not None:
                outcome.queue.record_success(outcome)
            self._complete_delivery(outcome)
        elif attempt == outcome.attempt and outcome.session is not None:
            self._end_attempt(outcome)
            self._on_failure(outcome, session, failure)
            outcome.excused_attempt = attempt
        elif failure.code == codes.INTERNAL and attempt > outcome.excused_attempt:  # an attempt that had timed out
            self._report_postponed(outcome, failure)
            self._stuck.record_failure(now, _measure_s(failure, now - asked_at) / session.parallel_calls)
        self._send_ready()

    def _on_failure(self, outcome: _PendingDelivery, session: ParticipantSession, error: DeliveryFailure) -> None:
        if error.code == NOT_VOTER:
            self._ready.add(outcome.client_tag, outcome)
        elif (outcome.verdict, error.code) == _ABORT_AFTER_COMMIT and self._is_forgotten(outcome.txid):
            self._complete_delivery(outcome)
        elif _is_damage(outcome.verdict, error):
            self._record_damage(outcome, error)
            if outcome.queue is not None:  # no function has run, so the queue need not pause
                outcome.queue.record_success(outcome)
            self._schedule_retry(outcome, self._bounds.damage_retry_ms / 1000)
        else:
            self._report_postponed(outcome, error)
            has_run = error.code == codes.INTERNAL and outcome.attempt > outcome.excused_attempt
            took_s = _measure_s(error, self._timers.time() - outcome.asked_at)
            self._back_off(outcome, session, took_s if has_run else None)

    def _report_postponed(self, outcome: _PendingDelivery, error: DeliveryFailure) -> None:
        events = self._delivery.events
        if events.transactions_wanted:
            events.emit(Postponed(outcome.txid, self._name, sanitize(error.message)))
        if error.code == codes.INTERNAL and not outcome.failures:
            self._delivery.log.warning(
                "participant %s failed to %s %s: %s; the node tries again. %s",
                self._name,
                _VERB_BY_VERDICT[outcome.verdict],
                outcome.txid,
                error.message,
                FAILING_OUTCOME_ADVICE,
            )

    def _back_off(self, outcome: _PendingDelivery, session: ParticipantSession, took_s: float | None) -> None:
        """Schedule the next attempt. ``took_s`` is None if the last one has not occupied the instance."""
        first_s = self._bounds.delivery_retry_ms_min / 1000
        most_s = self._bounds.delivery_retry_ms_max / 1000
        cost_s = 0.0
        if took_s is not None:
            cost_s = took_s / session.parallel_calls
            outcome.cost_s += max(took_s, _STUCK_S / 10)
        if outcome.queue is not None:
            self._pause_retries(outcome.queue, cost_s)
        is_stuck = outcome.failures and outcome.cost_s >= _STUCK_S
        if is_stuck and outcome.queue is not self._stuck and not self._stuck.count:  # its first pause there
            self._stuck.record_failure(self._timers.time(), cost_s)
        rest_s = min(cost_s, most_s / 2)  # the requests that have waited go first
        self._schedule_retry(outcome, backoff(outcome.failures, first_s, most_s), rest_s)

    def _pause_retries(self, queue: _Retries, cost_s: float) -> None:
        """Record a failed attempt of ``queue``. Stuck outcomes get only the time that the other retries leave."""
        queue.record_failure(self._timers.time(), cost_s)
        self._stuck.paused_until = max(self._stuck.paused_until, queue.paused_until)

    def _schedule_retry(self, outcome: _PendingDelivery, delay_s: float, delay_s_min: float = 0.0) -> None:
        outcome.failures += 1
        self._leave_queue(outcome)
        jittered_s = delay_s * (0.5 + self._delivery.env.rng.random() / 2)
        outcome.timer = self._timers.call_after(1000 * max(jittered_s, delay_s_min), partial(self._retry, outcome))

    def _record_damage(self, outcome: _PendingDelivery, error: DeliveryFailure) -> None:
        what = f"told to {_VERB_BY_VERDICT[outcome.verdict]}, it answered {error.code}: {sanitize(error.message)}"
        if error.is_lost and not is_from_replaced_store(self._delivery.replica, outcome.txid, self._name):
            what = LOSS_CODE + what
        if not outcome.is_damaged:
            outcome.is_damaged = True
            self._damaged += 1
            if self._delivery.events.transactions_wanted:
                self._delivery.events.emit(Damaged(outcome.txid, self._name, what))
            self._delivery.log.critical(
                "DAMAGE: transaction %s is decided, and participant %s cannot carry it out: %s. A person must compare "
                "its state with the ledger (raftcoord txn show %s)",
                outcome.txid,
                self._name,
                what,
                outcome.txid,
            )
        if outcome.is_recorded:
            return

        def on_recorded(result: Result | RaftcoordError) -> None:
            outcome.is_recorded = not isinstance(result, RaftcoordError)

        delivery = self._delivery
        unseen = delivery.replica.ledger.unacknowledged_damage_count
        if unseen >= self._bounds.damages_unseen_max:
            log.warning("the damage of %s is not recorded: %s", outcome.txid, damage_limit_message(unseen))
            return
        command = Heuristic(outcome.txid, self._name, what[: limits.REASON_LENGTH_MAX], delivery.env.wall_ms())
        try:
            delivery.replica.propose(command, self._timers.time() + _RECORD_DEADLINE_MS / 1000, on_recorded)
        except (Overloaded, Unavailable) as refused:
            delivery.log.warning("the damage of %s is not recorded yet: %s", outcome.txid, refused)

    # -- clean-up -------------------------------------------------------------------------------------------------

    def _is_forgotten(self, txid: TxId) -> bool:
        """Return whether the ledger has forgotten ``txid``.

        A program can reuse a forgotten txid at a lagging node. A branch may then respond to the ABORT with
        "already_committed". That response refers to the earlier transaction, so it does not count as damage.
        """
        return self._delivery.replica.ledger.state(txid) is State.FORGOTTEN

    def _is_acknowledged(self, outcome: _PendingDelivery) -> bool:
        return self._delivery.is_acknowledged(outcome.txid, self._name)

    def _end_attempt(self, outcome: _PendingDelivery) -> None:
        self._timers.cancel(outcome.timer)
        outcome.session = None
        outcome.timer = None
        self.in_flight -= 1

    def _leave_queue(self, outcome: _PendingDelivery) -> None:
        if outcome.queue is not None:
            outcome.queue.remove(outcome)
            outcome.queue.release(outcome)
            outcome.queue = None

    def _complete_delivery(self, outcome: _PendingDelivery) -> None:
        self._remove_pending(outcome)
        if outcome.session is not None:
            self._end_attempt(outcome)
        else:
            self._timers.cancel(outcome.timer)
        for notify in outcome.on_acknowledged:
            notify()

    def _drop_oldest(self) -> None:
        oldest = next((outcome for outcome in self.pending.values() if outcome.session is None), None)
        if oldest is not None:
            self._timers.cancel(oldest.timer)
            self._remove_pending(oldest)

    def _remove_pending(self, outcome: _PendingDelivery) -> None:
        del self.pending[outcome.txid]
        self._damaged -= outcome.is_damaged
        self._waiting -= outcome.is_waiting
        self._leave_queue(outcome)
        self._delivery.watch.discard(outcome.txid, self._name)
