"""Tells the node's modules when the leader or a part of the ledger has changed."""

from collections.abc import Callable, Mapping

from raftcoord.consensus.group import Group
from raftcoord.consensus.identity import MemberAddresses
from raftcoord.core.ledger import Ledger


class ChangeListeners:
    """Lists of callbacks, to which the node's modules append. ``ledger`` is the ledger at the start."""

    def __init__(self, ledger: Ledger) -> None:
        self.on_leader_change: list[Callable[[], None]] = []
        """Callbacks for a change of leader or term."""
        self.on_bound: list[Callable[[], None]] = []
        """Callbacks for a change of participant bindings in the ledger."""
        self.on_members_change: list[Callable[[], None]] = []
        """Callbacks for an applied membership change or a member's new addresses."""
        self.on_keys_change: list[Callable[[], None]] = []
        """Callbacks for a change of the ticket keys or the cluster version. They are also called after the start."""
        self.on_applied: list[Callable[[], None]] = []
        """Callbacks for any applied entries."""
        # What was last reported to the listeners.
        self._reported_leader: tuple[int | None, int] = (None, 0)
        self._reported_keys: object = None
        self._announced: object = None
        self._bound: object = ledger.participants

    def notify(self, group: Group, advertised: Mapping[str, MemberAddresses]) -> None:
        """Call the listeners of everything that has changed since the last call."""
        bound = group.ledger.participants
        if bound is not self._bound:
            self._bound = bound
            for rebound in self.on_bound:
                rebound()
        if (current := (group.ledger.members, advertised)) != self._announced:
            self._announced = current
            for listener in self.on_members_change:
                listener()
        if (keys := (group.ledger.version, group.ledger.ticket_keys.number)) != self._reported_keys:
            self._reported_keys = keys
            for listener in self.on_keys_change:
                listener()
        if (leadership := (group.raft.leader, group.raft.term)) != self._reported_leader:
            self._reported_leader = leadership
            for listener in self.on_leader_change:
                listener()
        for listener in self.on_applied:
            listener()
