"""Checks what a foreign service sees of an order. sim/orders.py has the settings that use these checks.

    one key       each call gives the participants at most one txid
    not aborted   while the callers of an order wait, it is aborted only for a reason that ``_explain_abort`` lists
    released      the reservations of dead callers end within RELEASE_S_MAX, if nothing else is wrong

The checks use what happened to machines, links and steps. They do not trust the cause that a node records, and their
limits are the documented ones, not imports from the product.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

from raftcoord._internal.abort_reasons import is_presumed_abort
from raftcoord.core.tables.decisions import Decide
from raftcoord.core.tables.table import Command
from raftcoord.participants.interface import Prepare, Reply
from raftcoord.tools.sim.world.cluster import World
from raftcoord.types import Payload, TxId, Verdict, Vote, VoteKind

STEP_TRIES: Final = 5
"""How often a saga's step must have failed before an abort. One failure aborts a submit."""

LOST_INSTANCES: Final = 3
"""How many connections to a participant one node must have lost before an abort."""

RESTART_WAIT_S: Final = 10.0
"""How long a participant must have been absent before an abort (s)."""

RELEASE_S_MAX: Final = 4.0
"""How long a dead caller's reservations may outlast its last step and the last disturbance (s)."""

_RESTORED_S: Final = 3.0
"""The extra time after an instance's restart, because a branch that it finds in its store waits for 5 s (s)."""

_RESERVE_S: Final = 1.3
"""How long before the timeout a node may give up: a second for the decision, and the time for one more vote (s)."""

_RECOVERY_S: Final = 4.0
"""How long an undisturbed order may take, in addition to its steps and the pauses between their tries (s)."""

_RETRY_PAUSES_S: Final = 1.5
_CUT_OFF_S: Final = 1.0
"""How long a link must have been down, so that a branch can mistake a waiting caller for a dead one (s)."""

_POLL_S: Final = 0.05


@dataclass(eq=False)
class Order:
    """A saga or submit, with its history since its first call."""

    name: str
    payloads: Mapping[str, Payload]
    timeout_s: float
    began: float
    disconnects: Counter[tuple[str, str]]
    """The network's counts at the beginning."""
    calls: int = 0
    waiting: set[str] = field(default_factory=set)
    """The callers that have neither returned nor been killed."""
    has_dead_caller: bool = False
    keys: set[TxId] = field(default_factory=set)
    """The txids that the participants have received."""
    failures: Counter[tuple[TxId, str]] = field(default_factory=Counter)
    refused: set[TxId] = field(default_factory=set)
    busy_until: float = 0.0
    """When its latest step ends, or its latest caller was killed."""
    calm_s: float = 0.0
    calm_s_max: float = 0.0
    """The current and the longest period in which nothing has disturbed it."""
    cut_off_s: float = 0.0
    """For how long one of its callers or participants has had a link to a node down."""

    def record_call(self, caller: str) -> None:
        self.calls += 1
        self.waiting.add(caller)

    def record_death(self, caller: str, now: float) -> None:
        self.waiting.discard(caller)
        self.has_dead_caller = True
        self.busy_until = max(self.busy_until, now)

    @property
    def work_s(self) -> float:
        """An upper bound on the time for its steps, with all their tries."""
        total_s = 0.0
        for step in self.payloads.values():
            total_s += step["delay_ms"] / 1000 * (STEP_TRIES if step["failures"] else 1)
            total_s += _RETRY_PAUSES_S if step["failures"] else 0.0
        return total_s


class ChargeChecks:
    """Watches the orders of one simulation. ``count`` is called with the explanation of each abort."""

    def __init__(self, world: World, count: Callable[[str], None]) -> None:
        self._count = count
        self._world = world
        self._invariants = world.watcher
        self._orders: dict[str, Order] = {}
        self._by_txid: dict[TxId, Order] = {}
        self._present_at: dict[tuple[str, str], float] = {}
        """When each participant last had a working connection to each node, or that node was last down."""
        self._absent_at: dict[str, float] = {}
        """When each participant had last been absent from a node for RESTART_WAIT_S."""
        self._situation: object = None
        self._lives: dict[str, int] = {}
        self._stalled_until = 0.0
        """The time from which every branch can be expected to find its coordinator, or that it has none."""
        self._invariants.on_command = self._on_command
        self._invariants.on_prepare = self._on_prepare
        self._invariants.on_vote = self._on_vote
        self._poll()

    def add_order(self, name: str, payloads: Mapping[str, Payload], timeout_s: float) -> Order:
        """Start to watch an order whose first call begins now."""
        world = self._world
        self._orders[name] = Order(name, payloads, timeout_s, world.loop.now, world.network.disconnects.copy())
        return self._orders[name]

    def add_txid(self, order: Order, txid: TxId) -> None:
        """Record a txid that ``order`` may use. It can be aborted before any participant receives it."""
        self._by_txid[txid] = order
        self._invariants.submitted[txid] = tuple(order.payloads)

    def on_error(self, order: Order, caller: str, error: Exception) -> None:
        """Check that a call has not given up early. The abort that follows would have no waiting caller."""
        decided = self._invariants.model.decided
        is_decided = any(each is order and txid in decided for txid, each in self._by_txid.items())
        what = f"{caller} has given up {order.name} after {self._world.loop.now - order.began:.2f} s: {error!r}"
        self._invariants.require(is_decided or self._is_out_of_time(order), "not aborted", what)

    # -- steps and decisions -------------------------------------------------------------------------------------------

    def _on_prepare(self, name: str, request: Prepare) -> None:
        order = self._orders[request.payload["order"]]
        order.keys.add(request.txid)
        order.busy_until = max(order.busy_until, self._world.loop.now + request.payload["delay_ms"] / 1000)
        what = f"{name} receives key number {len(order.keys)} for the {order.calls} call(s) of {order.name}"
        self._invariants.require(len(order.keys) <= order.calls, "one key", what, request.txid)

    def _on_vote(self, name: str, txid: TxId, reply: Reply) -> None:
        order = self._by_txid[txid]
        if not isinstance(reply, Vote):
            order.failures[txid, name] += 1
        elif reply.kind is VoteKind.NO and order.payloads[name]["is_refused"]:
            order.refused.add(txid)

    def _on_command(self, command: Command) -> None:
        if not isinstance(command, Decide) or command.verdict is Verdict.COMMIT:
            return
        order = self._by_txid.get(command.txid)
        if order is None or command.txid in self._invariants.model.decided:  # only the first decision counts
            return
        explanation = self._explain_abort(order, command)
        self._count(f"abort: {explanation}")
        left_s = order.began + order.timeout_s - self._world.loop.now
        what = f"{order.name} is aborted while its caller waits, {left_s:.2f} s before its timeout: {command.reason}"
        self._invariants.require(bool(explanation), "not aborted", what, command.txid)

    def _explain_abort(self, order: Order, abort: Decide) -> str:
        """Return why ``abort`` is allowed, or "" if it is not."""
        world = self._world
        culprit = abort.branch
        if abort.txid in order.refused:
            return "refusal"
        if order.failures[abort.txid, culprit] >= (STEP_TRIES if self._invariants.sagas else 1):
            return "failures"
        if order.has_dead_caller:  # its node may give up, even if a duplicate waits
            return "dead caller"
        if self._is_out_of_time(order):
            return "timeout"
        if self._absent_at.get(culprit, -1.0) >= order.began:
            return "absent participant"
        disconnects = world.network.disconnects - order.disconnects
        instances = self._list_instances(culprit)
        if any(sum(disconnects[node, each] for each in instances) >= LOST_INSTANCES for node in world.nodes):
            return "lost instances"
        # A branch that finds no coordinator must assume that the caller is dead, or it would never be released.
        if is_presumed_abort(abort.reason) and order.cut_off_s >= _CUT_OFF_S:
            return "cut off"
        return ""

    def _is_out_of_time(self, order: Order) -> bool:
        """Return whether the timeout is near, and disturbances or slow steps have used up the time."""
        is_near = self._world.loop.now >= order.began + order.timeout_s - _RESERVE_S
        return is_near and order.calm_s_max < order.work_s + _RECOVERY_S

    # -- machines and links --------------------------------------------------------------------------------------------

    def _list_instances(self, participant: str) -> list[str]:
        return [machine for machine, name in self._world.serves.items() if name == participant]

    def _poll(self) -> None:
        world = self._world
        self._track_absences()
        majority = world.find_majority()
        # A restart between two polls shows only in the number of lives, and a reset only in the disconnects.
        members = (*world.nodes, *world.serves)
        resets = sum(world.network.disconnects[each, node] for each in world.serves for node in majority)
        situation = (majority, resets, [world.machines[name].lives for name in members])
        is_stable = bool(majority) and situation == self._situation
        self._situation = situation
        for order in self._orders.values():
            if order.waiting or order.has_dead_caller:
                self._track_order(order, majority if is_stable else [])
        self._track_stalls(majority)
        self._check_releases()
        world.loop.schedule_after(_POLL_S, self._poll)

    def _track_absences(self) -> None:
        world = self._world
        now = world.loop.now
        connected = {(end.out.src, end.out.dst) for end in world.network.ends if not end.gone}
        for name in world.banks:
            instances = [each for each in self._list_instances(name) if world.machines[each].is_responsive]
            for node in world.nodes:
                is_present = any((node, each) in connected and world.network.is_open(each, node) for each in instances)
                if is_present or not world.machines[node].is_running:
                    self._present_at[name, node] = now
                elif now - self._present_at.get((name, node), 0.0) >= RESTART_WAIT_S - 2 * _POLL_S:
                    self._absent_at[name] = now

    def _track_order(self, order: Order, majority: list[str]) -> None:
        world = self._world
        instances = [each for name in order.payloads for each in self._list_instances(name)]
        running = [name for name in (*order.waiting, *instances) if world.machines[name].is_running]
        if not all(world.network.is_open(name, node) for name in running for node in world.nodes):
            order.cut_off_s += _POLL_S
        is_calm = (
            bool(majority)
            and {world.serves[name] for name in running if name in world.serves} == order.payloads.keys()
            and all(world.machines[name].is_responsive for name in running)
            and all(world.network.is_open(name, node) for name in running for node in majority)
            and world.network.powered_off.isdisjoint(instances)  # its connections look open
        )
        order.calm_s = order.calm_s + _POLL_S if is_calm else 0.0
        order.calm_s_max = max(order.calm_s_max, order.calm_s)

    def _track_stalls(self, majority: list[str]) -> None:
        world = self._world
        now = world.loop.now
        # A node that is frozen, isolated or without power may still be the coordinator, and delays each search for one.
        outside = [node for node in world.nodes if node not in majority]
        if any(world.machines[node].is_running or node in world.network.powered_off for node in outside):
            self._stalled_until = max(self._stalled_until, now)
        lives = {name: world.machines[name].lives for name in world.serves}
        if any(count > max(1, self._lives.get(name, 0)) for name, count in lives.items()):
            self._stalled_until = now + _RESTORED_S
        self._lives = lives

    def _check_releases(self) -> None:
        for name, txids in self._invariants.in_doubt_by_participant().items():
            for txid in sorted(txids):
                order = self._by_txid[txid]
                if order.has_dead_caller and not order.waiting:
                    held_s = min(order.calm_s, self._world.loop.now - max(order.busy_until, self._stalled_until))
                    what = f"{name} has held the reservation of a dead caller for {held_s:.2f} s with a majority"
                    self._invariants.require(held_s <= RELEASE_S_MAX, "released", what, txid)
