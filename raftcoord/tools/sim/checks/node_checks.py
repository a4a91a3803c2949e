"""Node invariants beyond safety: no repeated work, no needless elections and no late responses.

- "again": A leader does not resend entries that are still in flight (H2).
- "cut off": A leader steps down soon after it loses contact with a majority (H11). It may wait longer for a peer that
  has recently been slow to respond.
- "handed over": A node resends its open proposals to the leader after it installs a ledger copy.
- "deposed": A node grants no vote while it is in contact with its leader. A node starts an election only after it wins
  a pre-vote (H12). Neither rule applies if the leader has resigned. A leader that asks for a pre-vote has resigned.
- "late": A proposal gets a response when its entry is applied, or at its deadline if that is earlier (H14).
- "bounds": The log, ledger and proposals in memory stay within NodeBounds.
"""

from collections.abc import Callable
from typing import Any, Final

from raftcoord.consensus.engine import Engine
from raftcoord.consensus.group import Group
from raftcoord.consensus.proposals import NEVER
from raftcoord.consensus.pysyncobj.slow_peers import GAP_MEMORY_S, PATIENCE_GAPS
from raftcoord.limits import NodeBounds

_CLOCK_RATE_MIN: Final = 0.8
"""Lower bound on a node's clock rate, relative to virtual time."""

_TIMEOUT_FACTOR_MAX: Final = 10
"""How far an election timeout may be stretched."""

_DEADLINE_SLACK_S: Final = 1.0
_STALL_S: Final = 0.2
_BOUNDS_CHECK_INTERVAL_STEPS: Final = 16
_BOUNDS_SLACK: Final = 600
"""Slack in the memory bounds, for entries or decisions that are still being written to disk."""

_NO_VOTERS: Final[tuple[frozenset[int], float]] = (frozenset(), 0.0)
_NO_LEADER: Final = (0, float("-inf"))
"""The (term, last contact time) placeholder for a node without a leader."""

_TERM_UPDATING_MESSAGES: Final = frozenset({"append_entries", "pre_vote_reply", "next_node_idx"})
"""Messages whose term the receiver adopts if it is higher. A request for a vote is not one of them."""

AssertInvariant = Callable[[bool, str, str], None]


class NodeChecks:
    """Checks each node's timing and resource use, and reports through ``must(condition, invariant, what)``.

    ``now()`` returns the virtual time (s), and ``election`` is the (minimum, maximum) election timeout (s).
    """

    def __init__(
        self, must: AssertInvariant, now: Callable[[], float], election: tuple[float, float], bounds: NodeBounds
    ) -> None:
        self._bounds = bounds
        self._must = must
        self._now = now
        self._election_min, self._election_max = election
        self._led_by: dict[str, tuple[int, float]] = {}  # (term, time of last contact with that term's leader)
        self._leader: dict[str, int] = {}  # each node's most recent leader
        self._granted: dict[tuple[str, int], set[int]] = {}  # (node, term) -> nodes that would vote for it
        self._successor: dict[str, tuple[int, int]] = {}  # (term, node) that may stand because its leader has resigned
        self._voted: dict[tuple[str, int], set[int]] = {}  # (node, term) -> nodes that voted for it
        self._sent: dict[tuple[str, int], tuple[int, int]] = {}  # (leader, peer) -> (term, highest index sent)
        self._acked: dict[tuple[str, int], float] = {}  # (leader, peer) -> time of the last acknowledgement
        self._gaps: dict[
            tuple[str, int], list[tuple[float, float]]
        ] = {}  # (node, peer) -> (end, length) of long silences
        self._own_gaps: dict[str, list[tuple[float, float]]] = {}  # the same for the times between a node's own steps
        self._stood_at: dict[str, float] = {}  # when each node's last election began, at the earliest
        self._led_since: dict[str, tuple[int, float, float]] = {}  # (term, leader since, last check)
        self._timeouts_s: dict[str, float] = {}  # each leader's election timeout at the last check
        self._terms: dict[str, int] = {}
        self._checked_at: dict[str, float] = {}
        self._stalled: dict[str, float] = {}  # when a suspended process continued
        self._unadmitted: set[str] = set()  # nodes that are not admitted (H16) and ignore all messages
        self._highest_term_received: dict[str, int] = {}  # highest term that each node has received
        self._requested: dict[str, int] = {}  # highest term in vote requests, which it may have adopted
        self._asked: dict[
            tuple[str, int], tuple[int, int, float]
        ] = {}  # (node, requested term) -> (own term, leader's term, last contact) when the request arrived
        self._elected: set[tuple[str, int]] = set()
        self._changed: dict[
            str, tuple[frozenset[int], float]
        ] = {}  # the voters according to a node's log, and since when
        self._step_count = 0
        self._to_resend: dict[str, set[bytes]] = {}
        """Entries that were in flight to a leader when a copy of the ledger was installed."""
        self._place: dict[str, tuple[int | None, int]] = {}
        self._applied: dict[str, int] = {}  # the applied index after the last step

    def on_node_started(self, name: str) -> None:
        """Reset the state tracked for a node that has just started."""
        self._led_by.pop(name, None)
        self._highest_term_received.pop(name, None)
        self._requested.pop(name, None)
        self._led_since.pop(name, None)
        self._to_resend.pop(name, None)
        for table in (self._granted, self._voted, self._sent, self._acked, self._gaps, self._asked):
            for key in [key for key in table if key[0] == name]:
                del table[key]

    def on_link_changed(self, name: str, peer: int, up: bool) -> None:
        """Record that the link from node ``name`` to ``peer`` went up or down.

        Either change may lose messages, so the node is allowed to resend entries. A node that loses the link to its
        leader counts as leaderless until a leader contacts it again.
        """
        self._sent.pop((name, peer), None)
        if not up and self._leader.get(name) == peer and name in self._led_by:
            self._led_by[name] = (self._led_by[name][0], float("-inf"))

    def on_copy_installed(self, name: str, replica: Group) -> None:
        """Record the in-flight proposals that a node must resend after installing a ledger copy.

        The copy may have replaced the proposals' log entries. The node would then never apply these entries, so the
        proposals would never complete.
        """
        flying = replica.proposals.flying.values()
        self._to_resend[name] = {batch.entry for batch in flying if batch.only_term is None}
        self._place.pop(name, None)

    def on_receive(self, name: str, sender: int, message: dict[str, Any]) -> None:
        """Update the tracked terms, votes and contact times from a Raft message that node ``name`` has received."""
        if name in self._unadmitted:
            return
        if message["type"] in _TERM_UPDATING_MESSAGES:
            self._highest_term_received[name] = max(self._highest_term_received.get(name, 0), message["term"])
        match message["type"]:
            case "append_entries":
                term = message["term"]
                own = max(
                    self._terms.get(name, 0), self._highest_term_received.get(name, 0), self._requested.get(name, 0)
                )
                if term >= max(self._led_by.get(name, _NO_LEADER)[0], own):  # otherwise the sender is a stale leader
                    self._led_by[name] = (term, self._now())
                    self._leader[name] = sender
            case "resignation" if (f"n{sender}", message["term"]) in self._elected:
                self._successor[name] = (message["term"] + 1, message["successor"])
                if (message["term"], sender) == (self._led_by.get(name, _NO_LEADER)[0], self._leader.get(name)):
                    self._led_by[name] = (message["term"], float("-inf"))
            case "pre_vote" if sender == self._leader.get(name) and name in self._led_by:
                if message["term"] > self._led_by[name][0]:
                    self._led_by[name] = (self._led_by[name][0], float("-inf"))
            case "pre_vote_reply" if message["granted"]:
                self._granted.setdefault((name, message["asked"]), set()).add(sender)
            case "request_vote":
                known = max(self._terms.get(name, 0), self._highest_term_received.get(name, 0))
                self._asked[name, message["term"]] = (known, *self._led_by.get(name, _NO_LEADER))
                self._requested[name] = max(self._requested.get(name, 0), message["term"])
            case "response_vote":
                self._record_gap(name, sender)
                self._voted.setdefault((name, message["term"]), set()).add(sender)
            case "next_node_idx":
                self._record_gap(name, sender)
                self._acked[name, sender] = self._now()
                if message["reset"]:
                    self._sent.pop((name, sender), None)

    def _record_gap(self, name: str, peer: int) -> None:
        now = self._now()
        gap_s = now - max(self._acked.get((name, peer), 0.0), self._stood_at.get(name, 0.0))
        if PATIENCE_GAPS * gap_s > self._election_max * _CLOCK_RATE_MIN:
            self._gaps.setdefault((name, peer), []).append((now, gap_s))

    def _allowed_silence_s(self, name: str, peer: int, usual_s: float) -> float:
        """Return how long the leader ``name`` may count on ``peer`` without a response."""
        since = self._now() - GAP_MEMORY_S / _CLOCK_RATE_MIN
        gap_s = 0.0
        for gaps in self._gaps.get((name, peer), ()), self._own_gaps.get(name, ()):  # its own sync delays responses too
            gap_s += max((length for end, length in gaps if end > since), default=0.0)
        stretched_s = min(PATIENCE_GAPS * gap_s, _TIMEOUT_FACTOR_MAX * self._election_min)
        return max(usual_s, stretched_s / _CLOCK_RATE_MIN + _STALL_S)

    def on_send(self, name: str, replica: Group, to: int, message: dict[str, Any]) -> None:
        """Check an outgoing Raft message for needlessly resent entries, premature votes and unjustified elections."""
        match message["type"]:
            case "append_entries" if message["entries"]:
                self._check_no_resend(name, to, message)
            case "propose" if name in self._to_resend:
                self._to_resend[name].difference_update(message["entries"])
            case "response_vote":
                known, term, at = self._asked.get((name, message["term"]), (0, *_NO_LEADER))
                # The vote deposes no leader if the node was already in the requested term.
                good = message["term"] <= max(term, known) or self._now() - at >= self._election_min * _CLOCK_RATE_MIN
                self._must(good, "deposed", f"{name} votes for n{to} although it hears the leader of term {term}")
            case "request_vote" if len(replica.raft.voters) > 1:
                self._led_by.pop(name, None)  # a candidate has no leader, whatever messages are in flight
                willing = self._granted.get((name, message["term"]), set()) & replica.raft.voters
                has_majority = len(willing - {replica.node}) + 1 >= replica.raft.majority
                is_successor = self._successor.get(name) == (message["term"], replica.node)
                self._must(
                    replica.raft.is_voter and (has_majority or is_successor),
                    "deposed",
                    f"{name} stands for election in term {message['term']}, and only {len(willing)} others "
                    "would vote for it",
                )

    def _check_no_resend(self, name: str, to: int, message: dict[str, Any]) -> None:
        term, highest = self._sent.get((name, to), (0, 0))
        first, last = message["entries"][0][1], message["entries"][-1][1]
        if term == message["term"]:
            self._must(
                first > highest, "again", f"{name} sends entry {first} to n{to} again, and up to {highest} is in flight"
            )
        self._sent[name, to] = (message["term"], max(last, highest if term == message["term"] else 0))

    def _check_proposals_resent(self, name: str, replica: Group) -> None:
        place = (replica.reachable_leader, replica.raft.term)
        before, self._place[name] = self._place.get(name), place
        if place != before or place[0] is None:
            return  # the node forwards its proposals in its next step
        waiting = self._to_resend.pop(name) & {batch.entry for batch in replica.proposals.flying.values()}
        self._must(
            not waiting or place[0] == replica.node,
            "handed over",
            f"{name} has installed a copy, and does not hand over again {len(waiting)} entries that fly",
        )

    def check_step(self, name: str, replica: Group, local: float) -> None:
        """Check a node's proposals, leadership and memory use after a step. ``local`` is the node's clock time (s)."""
        if name in self._to_resend:
            self._check_proposals_resent(name, replica)
        self._check_proposals_answered(name, replica)
        raft, now = replica.raft, self._now()
        if raft.term != self._terms.get(name):
            self._stood_at[name] = self._checked_at.get(name, 0.0)
        self._terms[name] = raft.term
        if self._changed.get(name, _NO_VOTERS)[0] != raft.voters:
            self._changed[name] = (raft.voters, now)
        (self._unadmitted.discard if raft.admitted else self._unadmitted.add)(name)
        if raft.is_leader:
            self._check_leader(name, raft, now)
        else:
            self._led_since.pop(name, None)
        if (stall_s := now - self._checked_at.get(name, 0.0)) > _STALL_S:
            self._stalled[name] = now
            if raft.is_leader:
                self._own_gaps.setdefault(name, []).append((now, stall_s))
        self._checked_at[name] = now
        self._step_count += 1
        if (
            self._step_count % _BOUNDS_CHECK_INTERVAL_STEPS == 0
            and now - self._stalled.get(name, 0.0) > _DEADLINE_SLACK_S
        ):
            self._check_deadlines(name, replica, local)
            self._check_memory_bounds(name, replica)

    def _check_proposals_answered(self, name: str, replica: Group) -> None:
        before, self._applied[name] = self._applied.get(name, 0), replica.applied_index
        before = max(before, replica.log.first_index)
        if before >= replica.applied_index or not replica.proposals.flying:
            return
        waiting = {batch.entry for batch in replica.proposals.flying.values()}
        for data, index, _ in replica.log.entries_between(before, replica.applied_index):
            self._must(data[1:] not in waiting, "late", f"{name} has applied its entry {index} and has not answered")

    def _check_leader(self, name: str, raft: Engine, now: float) -> None:
        term = raft.term
        if (name, term) not in self._elected:  # checked once, because the voters may change during the term
            self._elected.add((name, term))
            votes = 1 + len(self._voted.get((name, term), set()) & raft.voters - {raft.id})
            self._must(votes >= raft.majority, "elected", f"{name} leads in term {term} with {votes} votes")
        known, since, looked = self._led_since.get(name, (0, 0.0, 0.0))
        if known != term or now - looked > _STALL_S:  # a suspended process could not step down
            since = now
        self._led_since[name] = (term, since, now)
        # A fast sync shortens the timeout at once, but the leader can step down only in its next step.
        earlier_timeout_s = self._timeouts_s.get(name, 0.0)
        self._timeouts_s[name] = raft.response_timeout_s(raft.id)
        patience = max(self._election_max, self._timeouts_s[name], earlier_timeout_s) / _CLOCK_RATE_MIN + 0.2
        if now - since > patience:
            own, acked = raft.id, self._acked
            near = [
                peer
                for peer in raft.voters - {own}
                if now - max(acked.get((name, peer), since), since) <= self._allowed_silence_s(name, peer, patience)
            ]
            if (
                len(near) + raft.is_voter < raft.majority
                and now - self._changed.get(name, (frozenset(), since))[1] > patience
            ):
                what = f"{name} leads in term {term} and has heard no majority for {patience:.2f} s"
                self._must(False, "cut off", what)

    def _check_deadlines(self, name: str, replica: Group, local: float) -> None:
        for batch in (*replica.proposals.flying.values(), *replica.proposals.gathering):
            self._must(
                batch.deadline == NEVER or batch.deadline > local - _DEADLINE_SLACK_S,
                "late",
                f"a proposal of {name} has no answer {_DEADLINE_SLACK_S:g} s after its deadline",
            )

    def _check_memory_bounds(self, name: str, replica: Group) -> None:
        log, ledger, bounds = replica.log, replica.ledger, self._bounds
        kept = replica.applied_index - log.first_index
        self._must(
            kept <= bounds.log_tail_entries + 8 * bounds.log_compact_slack + _BOUNDS_SLACK,
            "bounds",
            f"{name} keeps {kept} applied entries in memory",
        )
        self._must(
            ledger.memory_count <= bounds.memory_decisions_max + _BOUNDS_SLACK,
            "bounds",
            f"{name} keeps {ledger.memory_count} decisions in memory",
        )
        self._must(
            replica.proposals.open <= bounds.proposals_max,
            "bounds",
            f"{name} holds {replica.proposals.open} proposals open",
        )
