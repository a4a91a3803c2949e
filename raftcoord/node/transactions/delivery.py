"""Deliver outcomes to branches.

Each outcome is sent to its branch until the branch acknowledges it. The outcomes of different clients take turns.
Each participant has its own queue (delivery_queue.py).

One party retries a failing outcome. While the ledger awaits the branch, that is the leader. If no working instance is
connected to the leader, it is a node that an instance has queried. Any other outcome is retried by the instances
(participants/worker/queries.py).

An outcome goes to the instance that voted (participants/voters.py). Any instance can get it if the voter has
disconnected, reports an outage, has stopped answering, or has given up the branch after several failures.

Nothing here needs to survive a restart. The decision stays open in the ledger, and the leader delivers it
(recovery.py).
"""

import logging
from collections.abc import Callable, Sequence
from typing import Final

from raftcoord._internal.env import Env
from raftcoord._internal.logs.sanitize import RateLimitedLogger
from raftcoord.api.messages.client_tags import NO_CLIENT
from raftcoord.api.messages.voters import OTHERS, RETRY, TXIDS_MAX
from raftcoord.core.tables.decision import Decision
from raftcoord.core.tables.sagas import Sagas
from raftcoord.limits import NodeBounds
from raftcoord.node.ledger.replication import ReplicatedLedger
from raftcoord.node.participants.sessions import ParticipantSession, Sessions
from raftcoord.node.participants.voters import Voter, Voters
from raftcoord.node.timers import TimerQueue
from raftcoord.node.transactions.completion import AckBatcher
from raftcoord.node.transactions.delivery_queue import DeliveryQueue, OnAcknowledged
from raftcoord.node.transactions.ledger_watch import LedgerWatch
from raftcoord.types import TxId, Verdict

log: Final = logging.getLogger("raftcoord.node")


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
        self.watch = LedgerWatch(replica)
        self._routes: dict[str, DeliveryQueue] = {}
        sessions.on_connected.append(self._on_connected)
        sessions.on_outage_ended.append(self._on_outage_ended)

    def deliver(
        self,
        txid: TxId,
        verdict: Verdict,
        branch: str,
        on_acknowledged: OnAcknowledged | None = None,
        client_tag: int = NO_CLIENT,
        *,
        is_recovered: bool = False,
    ) -> None:
        """Send ``verdict`` to ``branch`` until it acknowledges, then call ``on_acknowledged``.

        If this delivery is already in progress, only the callback is added. ``is_recovered`` is true if another node
        may have tried it, so that even the first attempt here is paced.
        """
        route = self._routes.get(branch)
        if route is None:
            route = self._routes[branch] = DeliveryQueue(self, branch)
        route.add(txid, verdict, on_acknowledged, client_tag, is_recovered)

    def retry_now(self, branch: str, txids: Sequence[TxId]) -> None:
        """Send the outcomes of ``txids`` at once. Without txids, end the pauses between the retries of ``branch``."""
        for txid in txids:
            self._take_over(txid, branch)
        if route := self._routes.get(branch):
            route.retry_now(txids)
        if not (txids and all(self.find_awaited(txid, branch) for txid in txids)):
            for session in self.sessions.all_sessions(branch):
                session.endpoint.notify(RETRY, list(txids[:TXIDS_MAX]))

    def on_query(
        self, txid: TxId, verdict: Verdict, asker: ParticipantSession, on_result: Callable[[bool], None]
    ) -> None:
        """Deliver the outcome that ``asker`` has queried, if the ledger awaits it or another instance is the voter.

        ``on_result`` receives whether that is the case. Otherwise ``asker`` may apply the outcome itself.

        Most queries come from sweeps, which also list the running transactions of other instances. Those commits are
        acknowledged in a moment, and then have no voter. The work therefore starts after a delay.
        """

        def respond(is_delivered: bool) -> None:
            if not is_delivered and asker.has_others:
                asker.endpoint.notify(OTHERS, [len(self.sessions.all_sessions(asker.name)) - 1])
            on_result(is_delivered)

        def on_voter(voter: Voter | None) -> None:
            is_delivered = voter is not None and voter.session.instance != asker.instance
            if voter is not None and is_delivered and not self.is_delivering(txid, asker.name):
                asker.votes.add(txid, voter.session)
                self.deliver(txid, verdict, asker.name)  # it moves to another instance if the voter does not finish
            respond(is_delivered)

        def needs_search() -> bool:
            # An acknowledged abort can still have a voter, because a late prepare can follow it.
            is_finished = verdict is Verdict.COMMIT and self.is_acknowledged(txid, asker.name)
            return not is_finished and self.voters.needs_search(asker.name)

        def handle() -> None:
            if self.find_awaited(txid, asker.name):
                self._take_over(txid, asker.name)
                respond(True)
            elif needs_search():
                self.voters.search(asker.name, txid, on_voter, is_aborted=verdict is Verdict.ABORT)
            else:
                respond(False)

        if needs_search():
            self.timers.call_after(2 * self.voters.compute_poll_interval_ms(asker.name), handle)
        else:
            handle()

    def _take_over(self, txid: TxId, branch: str) -> None:
        """Deliver an outcome that the ledger awaits, unless that is left to the leader."""
        decision = self.find_awaited(txid, branch)
        if decision is not None and self.sessions.is_connected(branch) and not self.is_left_to_leader(branch):
            self.deliver(txid, decision.verdict, branch, is_recovered=True)

    def is_left_to_leader(self, branch: str) -> bool:
        """Return whether another node is the leader, and can deliver the outcomes of ``branch``."""
        if self.replica.is_leader:
            return False
        leader = self.replica.status.leader
        live = self.sessions.live_sessions(branch)
        working = [session for session in live if session.keeps_branches]
        return any(leader in session.nodes for session in working or live)

    def find_awaited(self, txid: TxId, branch: str) -> Decision | None:
        """Return the decision if the ledger lists ``branch`` as outstanding."""
        decision = self.replica.ledger.open_decision(txid)
        return decision if decision is not None and branch in decision.outstanding else None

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
            taken -= route.count_stalled()
        return taken < self.bounds.deliveries_pending_max // 2

    def _on_connected(self, name: str) -> None:
        route = self._routes.get(name)
        if route is not None:
            route.retry_now()

    def _on_outage_ended(self, name: str) -> None:
        route = self._routes.get(name)
        if route is not None:
            route.on_outage_ended()
