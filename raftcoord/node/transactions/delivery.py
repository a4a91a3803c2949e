"""Deliver outcomes to branches.

Each outcome is sent to its branch until the branch acknowledges it: with capped and jittered backoff, and immediately
when the participant connects. Retries may fail indefinitely, so they use at most half of the requests in flight.
The outcomes of different clients take turns.

An outcome goes to the instance that voted (participants/voters.py). Any instance can get it if the voter has
disconnected, reports an outage, has stopped answering, or has given up the branch after several failures.

If a branch answers that it cannot carry out the outcome, that is damage. It is recorded in the ledger and logged once
as critical, and never counts as an acknowledgement. The node continues to send the outcome, slowly and without delaying
others, until the branch carries it out or an operator acknowledges the damage.

The abort of a saga's step waits here until the ledger has the later steps' acknowledgements (core/tables/sagas.py).

Nothing here needs to survive a restart. The decision stays open in the ledger, and the leader delivers it
(recovery.py).
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Final

from raftcoord import limits
from raftcoord._internal.backoff import backoff
from raftcoord._internal.env import Env
from raftcoord._internal.logs.sanitize import RateLimitedLogger, sanitize
from raftcoord.api.messages.client_tags import NO_CLIENT
from raftcoord.core.losses import is_from_replaced_store
from raftcoord.core.participant import FAILING_OUTCOME_ADVICE
from raftcoord.core.repairs import damage_limit_message
from raftcoord.core.tables.damages import LOSS_CODE, Heuristic
from raftcoord.core.tables.decisions import Result
from raftcoord.core.tables.sagas import Sagas
from raftcoord.core.turns import Turns
from raftcoord.errors import Overloaded, RaftcoordError, Unavailable
from raftcoord.limits import NodeBounds
from raftcoord.node.ledger.replication import ReplicatedLedger
from raftcoord.node.participants.sessions import DeliveryFailure, ParticipantSession, Sessions
from raftcoord.node.participants.voters import Voters
from raftcoord.node.timers import Timer, TimerQueue
from raftcoord.node.transactions.completion import AckBatcher
from raftcoord.telemetry.events import Acknowledged, Damaged, Delivering, Postponed
from raftcoord.types import State, TxId, Verdict

log: Final = logging.getLogger("raftcoord.node")

OnAcknowledged = Callable[[], None]

_VERB_BY_VERDICT: Final = {Verdict.COMMIT: "commit", Verdict.ABORT: "abort"}
_ABORT_AFTER_COMMIT: Final = (Verdict.ABORT, "already_committed")
_DAMAGE_RESPONSES: Final = {(Verdict.COMMIT, "not_prepared"), _ABORT_AFTER_COMMIT}
_RECORD_DEADLINE_MS: Final = 5_000

_UNDO_POLL_MS_MIN: Final = 2
_UNDO_POLL_MS_MAX: Final = 1_000
"""The backoff between checks of an abort that waits for a later step (ms). It usually waits for one log entry."""


def _is_damage(verdict: Verdict, failure: DeliveryFailure) -> bool:
    return failure.is_lost or (verdict, failure.code) in _DAMAGE_RESPONSES


class _PendingDelivery:
    """The delivery of one outcome to one branch.

    The request is in flight while ``session`` is set. If only ``timer`` is set, the delivery is in backoff, or waits
    for a later step. If neither is set, it is ready to be sent, or waits for the search for its voter. ``is_searched``
    is true once ``voter`` has the result for the next attempt. ``is_voter_lost`` is true once the voter has left the
    request unanswered.
    """

    __slots__ = (
        "asked_at",
        "attempt",
        "client_tag",
        "failures",
        "is_damaged",
        "is_recorded",
        "is_searched",
        "is_voter_lost",
        "on_acknowledged",
        "session",
        "timer",
        "txid",
        "verdict",
        "voter",
    )

    def __init__(self, txid: TxId, verdict: Verdict, client_tag: int) -> None:
        self.txid = txid
        self.verdict = verdict
        self.client_tag = client_tag
        self.on_acknowledged: tuple[OnAcknowledged, ...] = ()
        self.session: ParticipantSession | None = None
        self.timer: Timer | None = None
        self.attempt = 0
        self.failures = 0
        self.is_damaged = False
        self.is_recorded = False
        self.voter: ParticipantSession | None = None
        self.is_searched = False
        self.is_voter_lost = False
        self.asked_at = 0.0


class Delivery:
    """Sends outcomes to participants until they are acknowledged, with one queue per participant."""

    def __init__(
        self,
        replica: ReplicatedLedger,
        sessions: Sessions,
        completion: AckBatcher,
        timers: TimerQueue,
        env: Env,
        bounds: NodeBounds,
    ) -> None:
        self.replica = replica
        self.events = replica.events
        self.sessions = sessions
        self.completion = completion
        self.timers = timers
        self.env = env
        self.bounds: Final = bounds
        self.log = RateLimitedLogger(log, timers.time)
        self.voters = Voters(sessions, timers, bounds.delivery_answer_ms)
        self._routes: dict[str, _DeliveryQueue] = {}
        sessions.on_connected.append(self._on_connected)

    def deliver(
        self,
        txid: TxId,
        verdict: Verdict,
        branch: str,
        on_acknowledged: OnAcknowledged | None = None,
        client_tag: int = NO_CLIENT,
    ) -> None:
        """Send ``verdict`` to ``branch`` until it acknowledges, then call ``on_acknowledged``.

        If this delivery is already in progress, only the callback is added.
        """
        route = self._routes.get(branch)
        if route is None:
            route = self._routes[branch] = _DeliveryQueue(self, branch)
        route.add(txid, verdict, on_acknowledged, client_tag)

    def defer_to_voter(
        self, txid: TxId, verdict: Verdict, asker: ParticipantSession, on_result: Callable[[bool], None]
    ) -> None:
        """Deliver the outcome that ``asker`` has queried, if another instance is the voter.

        ``on_result`` receives whether that is the case. Otherwise ``asker`` may apply the outcome itself.

        Most queries come from sweeps, which also list the running transactions of other instances. Those commits are
        acknowledged in a moment, and then have no voter. The search therefore starts after a delay.
        """

        def on_voter(voter: ParticipantSession | None) -> None:
            is_deferred = voter is not None and voter.instance != asker.instance
            if voter is not None and is_deferred and not self.is_delivering(txid, asker.name):
                voter.votes.add(txid, voter)  # so that the delivery needs no second search
                self.deliver(txid, verdict, asker.name)  # it moves to another instance if the voter does not finish
            on_result(is_deferred)

        def needs_search() -> bool:
            # An acknowledged abort can still have a voter, because a late prepare can follow it.
            is_finished = verdict is Verdict.COMMIT and self.is_acknowledged(txid, asker.name)
            return not is_finished and self.voters.needs_search(asker.name)

        def search_if_needed() -> None:
            if needs_search():
                self.voters.search(asker.name, txid, on_voter)
            else:
                on_result(False)

        if needs_search():
            self.timers.call_after(2 * self.voters.compute_poll_interval_ms(asker.name), search_if_needed)
        else:
            on_result(False)

    def is_acknowledged(self, txid: TxId, branch: str) -> bool:
        """Return whether the ledger lists ``branch`` as finished. Another node may have delivered the outcome."""
        decision = self.replica.ledger.decision(txid)
        return decision is not None and branch in decision.branches and branch not in decision.outstanding

    def count_pending(self, branch: str) -> int:
        """Return the number of outcomes that ``branch`` has not acknowledged to this node."""
        route = self._routes.get(branch)
        return 0 if route is None else len(route.pending)

    @property
    def largest_backlog(self) -> int:
        """The highest number of unacknowledged outcomes of any branch."""
        return max((len(route.pending) for route in self._routes.values()), default=0)

    @property
    def idle_in_flight(self) -> dict[str, int]:
        """The number of requests still counted as in flight for branches that have no pending outcomes.

        The result is keyed by branch name. It should always be empty: an entry means that a counter has leaked.
        """
        return {name: route.in_flight for name, route in self._routes.items() if route.in_flight and not route.pending}

    def is_delivering(self, txid: TxId, branch: str) -> bool:
        """Return whether this node is delivering the outcome of ``txid`` to ``branch``."""
        route = self._routes.get(branch)
        return route is not None and txid in route.pending

    def is_stalled(self, txid: TxId, branch: str) -> bool:
        """Return whether the branch is damaged or waits for a later step, so that its delivery may never complete."""
        ledger = self.replica.ledger
        return ledger.damage(txid, branch) is not None or ledger[Sagas].find_awaited_step(txid, branch) is not None

    def has_room(self, branch: str, *, stalled: bool = False) -> bool:
        """Return whether recovery may queue another outcome for ``branch``.

        Recovery may fill half of the queue. The rest is reserved for this node's own transactions.

        Stalled deliveries must not block other outcomes. They therefore count towards the limit only if the new outcome
        is also ``stalled``.
        """
        route = self._routes.get(branch)
        taken = self.count_pending(branch)
        if route is not None and not stalled:
            taken -= route.damaged + len(route.waiting_undos)
        return taken < self.bounds.deliveries_pending_max // 2

    def _on_connected(self, name: str) -> None:
        route = self._routes.get(name)
        if route is not None:
            route.on_participant_connected()


class _DeliveryQueue:
    """The delivery queue of one participant."""

    def __init__(self, delivery: Delivery, name: str) -> None:
        self._delivery = delivery
        self._timers = delivery.timers
        self._bounds: Final = delivery.bounds
        self._name = name
        self._ready: Turns[_PendingDelivery] = Turns()
        self._retries: Turns[_PendingDelivery] = Turns()
        self._retries_in_flight: set[_PendingDelivery] = set()
        self.in_flight = 0
        self.pending: dict[TxId, _PendingDelivery] = {}
        self.damaged = 0  # number of pending outcomes that are damaged
        self.waiting_undos: set[_PendingDelivery] = set()

    def add(self, txid: TxId, verdict: Verdict, on_acknowledged: OnAcknowledged | None, client_tag: int) -> None:
        outcome = self.pending.get(txid)
        if outcome is None:
            outcome = self.pending[txid] = _PendingDelivery(txid, verdict, client_tag)
            self._queue_in_order(outcome)
            if len(self.pending) > self._bounds.deliveries_pending_max:
                self._drop_oldest()
        if on_acknowledged is not None:
            outcome.on_acknowledged += (on_acknowledged,)
        self._send_ready()

    def _queue_in_order(self, outcome: _PendingDelivery, polls: int = 0) -> None:
        """Queue a new outcome, or check again later if it must wait for the undo of a later step."""
        if self._delivery.replica.ledger[Sagas].find_awaited_step(outcome.txid, self._name) is None:
            self.waiting_undos.discard(outcome)
            outcome.timer = None
            self._ready.add(outcome.client_tag, outcome)
        else:
            self.waiting_undos.add(outcome)
            delay_ms = backoff(polls, _UNDO_POLL_MS_MIN, _UNDO_POLL_MS_MAX)
            outcome.timer = self._timers.call_after(delay_ms, partial(self._poll_order, outcome, polls + 1))

    def _poll_order(self, outcome: _PendingDelivery, polls: int) -> None:
        if self._is_acknowledged(outcome) or self._is_forgotten(outcome.txid):
            self._complete_delivery(outcome)
        else:
            self._queue_in_order(outcome, polls)
            self._send_ready()

    def on_participant_connected(self) -> None:
        for outcome in self.pending.values():
            if outcome.session is None and outcome.timer is not None and outcome not in self.waiting_undos:
                self._timers.cancel(outcome.timer)
                self._make_ready(outcome)
        self._send_ready()

    # -- sending --------------------------------------------------------------------------------------------------

    def _send_ready(self) -> None:
        in_flight_max = self._bounds.deliveries_in_flight_max
        while self.in_flight < in_flight_max:
            may_retry = self._retries.count and 2 * len(self._retries_in_flight) < in_flight_max
            queue = self._retries if may_retry else self._ready
            if not queue.count:
                return
            session = self._delivery.sessions.pick(self._name, for_outcome=True)
            if session is None:
                return
            outcome = queue.pop()
            if self.pending.get(outcome.txid) is not outcome:
                continue
            if outcome.failures and self._is_acknowledged(outcome):
                self._complete_delivery(outcome)
            elif self._route(outcome):
                self._send(outcome, outcome.voter or session)
            else:
                self._delivery.voters.search(self._name, outcome.txid, partial(self._on_voter, outcome))

    def _route(self, outcome: _PendingDelivery) -> bool:
        """Set the next attempt's voter, or None if any instance may get it. Return False if that needs a search."""
        was_searched = outcome.is_searched
        outcome.is_searched = False
        if outcome.is_voter_lost:
            outcome.voter = None
            return True
        if was_searched and (outcome.voter is None or outcome.voter.keeps_branches):
            return True
        voters = self._delivery.voters
        outcome.voter = voters.take_recorded(self._name, outcome.txid)
        return outcome.voter is not None or not voters.needs_search(self._name)

    def _on_voter(self, outcome: _PendingDelivery, voter: ParticipantSession | None) -> None:
        outcome.voter = voter
        outcome.is_searched = True
        (self._retries if outcome.failures else self._ready).add(outcome.client_tag, outcome)
        self._send_ready()

    def _send(self, outcome: _PendingDelivery, session: ParticipantSession) -> None:
        self.in_flight += 1
        if outcome.failures:
            self._retries_in_flight.add(outcome)
        outcome.session = session
        outcome.asked_at = self._timers.time()
        if session is outcome.voter:  # the time for which it has left the prepare unanswered counts too
            outcome.asked_at = session.open_prepares.get(outcome.txid, outcome.asked_at)
        outcome.attempt += 1
        answer_s = self._bounds.delivery_answer_ms / 1000
        timeout_at = outcome.asked_at + (answer_s if outcome.voter is None else answer_s / 2)
        outcome.timer = self._timers.call_at(timeout_at, partial(self._on_timeout, outcome))
        events = self._delivery.events
        if events.transactions_wanted:
            events.emit(Delivering(outcome.txid, self._name, outcome.verdict))
        session.endpoint.finish(
            outcome.txid, outcome.verdict, partial(self._on_response, session, outcome, outcome.attempt)
        )

    def _on_timeout(self, outcome: _PendingDelivery) -> None:
        """Handle a response timeout by sending the outcome to another instance, if there is one.

        A voter that answers a probe only has a backlog or a slow function, so it gets more time.
        """
        if (voter := outcome.voter) is not None:
            now = self._timers.time()
            answer_s = self._bounds.delivery_answer_ms / 1000
            silent_at = max(outcome.asked_at, voter.responsive_at, voter.probed_at) + answer_s
            lost_at = min(silent_at, outcome.asked_at + limits.VOTER_WAIT_MS / 1000)
            if now < lost_at and not voter.has_outage:
                voter.endpoint.request_vote_ages([], partial(self._on_probe_answered, voter))
                check_at = min(lost_at, now + answer_s / 2)
                outcome.timer = self._timers.call_at(check_at, partial(self._on_timeout, outcome))
                return
            voter.is_silent = now >= silent_at
        other = self._delivery.sessions.pick(self._name, but=outcome.session, for_outcome=True)
        if other is None or (other.has_outage and outcome.session is not None and not outcome.session.has_outage):
            outcome.timer = self._timers.call_after(self._bounds.delivery_answer_ms, partial(self._on_timeout, outcome))
            return
        self._end_attempt(outcome)
        outcome.failures += 1
        outcome.is_voter_lost |= outcome.voter is not None
        outcome.voter = None
        self._send(outcome, other)

    def _on_probe_answered(self, voter: ParticipantSession, ages: object) -> None:
        voter.probed_at = self._timers.time()

    def _make_ready(self, outcome: _PendingDelivery) -> None:
        outcome.timer = None
        self._retries.add(outcome.client_tag, outcome)

    def _retry(self, outcome: _PendingDelivery) -> None:
        self._make_ready(outcome)
        self._send_ready()

    # -- answers --------------------------------------------------------------------------------------------------

    def _on_response(
        self, session: ParticipantSession, outcome: _PendingDelivery, attempt: int, failure: DeliveryFailure | None
    ) -> None:
        now = session.responsive_at = self._timers.time()
        session.is_silent = False
        if failure is None:
            session.failed_outcomes.end()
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
            self._complete_delivery(outcome)
        elif attempt == outcome.attempt and outcome.session is not None:
            if (outcome.verdict, failure.code) == _ABORT_AFTER_COMMIT and self._is_forgotten(outcome.txid):
                self._complete_delivery(outcome)
            else:
                self._end_attempt(outcome)
                self._on_failure(outcome, failure)
        self._send_ready()

    def _on_failure(self, outcome: _PendingDelivery, error: DeliveryFailure) -> None:
        outcome.failures += 1
        if _is_damage(outcome.verdict, error):
            self._record_damage(outcome, error)
            backoff_ms: float = self._bounds.damage_retry_ms
        else:
            events = self._delivery.events
            if events.transactions_wanted:
                events.emit(Postponed(outcome.txid, self._name, sanitize(error.message)))
            bounds = self._bounds
            backoff_ms = backoff(outcome.failures - 1, bounds.delivery_retry_ms_min, bounds.delivery_retry_ms_max)
            if error.code == "internal" and outcome.failures == 1:
                self._delivery.log.warning(
                    "participant %s failed to %s %s: %s; the node tries again. %s",
                    self._name,
                    _VERB_BY_VERDICT[outcome.verdict],
                    outcome.txid,
                    error.message,
                    FAILING_OUTCOME_ADVICE,
                )
        jittered = backoff_ms * (0.5 + self._delivery.env.rng.random() / 2)
        outcome.timer = self._timers.call_after(jittered, partial(self._retry, outcome))

    def _record_damage(self, outcome: _PendingDelivery, error: DeliveryFailure) -> None:
        what = f"told to {_VERB_BY_VERDICT[outcome.verdict]}, it answered {error.code}: {sanitize(error.message)}"
        if error.is_lost and not is_from_replaced_store(self._delivery.replica, outcome.txid, self._name):
            what = LOSS_CODE + what
        if not outcome.is_damaged:
            outcome.is_damaged = True
            self.damaged += 1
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
        self._retries_in_flight.discard(outcome)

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
        self.damaged -= outcome.is_damaged
        self.waiting_undos.discard(outcome)
