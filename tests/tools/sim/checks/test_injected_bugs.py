"""Each invariant of the simulator finds an injected bug, in a simulation of a few virtual seconds.

The faults are chosen for the bug and not drawn, so that one of the first seeds finds it. scripts/nightly hunts all
injected bugs in simulations of the usual length, with drawn faults (test_injected_bug_search.py).
"""

import ast
import asyncio
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import raftcoord.tools.sim
from raftcoord.client.transport.side_channel import SideChannel
from raftcoord.client.txn.calls import ParticipantCalls
from raftcoord.client.txn.commit import CommitProtocol
from raftcoord.consensus.proposals import Proposals
from raftcoord.consensus.pysyncobj.raft import Raft
from raftcoord.consensus.pysyncobj.slow_peers import SlowPeers
from raftcoord.core.tables.locks import LockTable
from raftcoord.node.participants.sessions import ParticipantSession
from raftcoord.tools.sim import bookings, failovers, lasting, orders, sagas
from raftcoord.tools.sim.checks.models import LocksModel
from raftcoord.tools.sim.faults.fault import Fault
from raftcoord.tools.sim.runs.simulation import Settings
from tests.consensus.injected_bugs import Plant, replacing
from tests.tools.sim.checks import booking_bugs, failover_bugs, lock_bugs, order_bugs, saga_bugs
from tests.tools.sim.checks.bug_table import run
from tests.tools.sim.checks.injected_bugs import PLANTS

SEEDS = 25
"""The number of seeds tried for each bug."""

SHORT = Settings(duration_s=2.5, gap_s=0.15, databases=0.0)
FIVE = replace(SHORT, nodes=5)
ONE = replace(SHORT, nodes=1)
BUSY = replace(SHORT, clients=6, gap_s=0.05)
LOCKS = replace(SHORT, clients=1, locks=4)
BLOCKS = replace(SHORT, clients=1, databases=1.0, duration_s=4.0)
BOOKINGS = replace(bookings.settings, duration_s=2.5, gap_s=0.4)
ORDERS = replace(orders.settings, duration_s=2.5, gap_s=0.3)
NODES = ("n1", "n2", "n3")
BANKS = ("bank-a", "bank-b", "bank-c")


def often(kind: str, *who: str, every_s: float = 0.4, lasts_s: float = 0.3, label: str = "") -> list[Fault]:
    """Return a plan that repeats one fault, cycling through the machines in ``who``."""
    times = [0.8 + every_s * number for number in range(int(1.7 / every_s))]
    return [
        Fault(at, at + lasts_s, kind, who and (who[number % len(who)],), number / len(times), label)
        for number, at in enumerate(times)
    ]


def _without_a_limit(self: Any, open_max: int) -> None:
    _make_proposals(self, 1 << 30)


_make_proposals = Proposals.__init__


def _lower_each_time(self: Any, index: int) -> int:
    self.number = (1 << 40) - 1_000 * index
    if isinstance(self, LockTable):
        self.pending.fields["lock_number"] = self.number
    return int(self.number)


async def _prepare_slowly(self: CommitProtocol) -> None:
    await _prepare_all(self)
    await asyncio.sleep(self._tx.time_limits.remaining_s() * 0.9)


_prepare_all = CommitProtocol._prepare_all


class InjectedBug(NamedTuple):
    """An injected bug with the ``faults`` that expose it, or None to draw them.

    ``first`` is the first seed to try, for bugs that need rarely drawn limits (small_limits.py). ``scenario``
    is a harmless change that makes a rare situation common. It also applies to the control run without the bug.
    """

    bug: Plant
    faults: Sequence[Fault] | None = ()
    settings: Settings = SHORT
    first: int = 1
    scenario: Plant = nullcontext


BUGS: dict[str, InjectedBug] = {
    # consensus
    "again": InjectedBug(PLANTS["H2 an acknowledgement moves next index back"]),
    "bounds": InjectedBug(replacing((Proposals, "__init__", _without_a_limit)), often("isolate-leader"), BUSY, 5),
    "cut off": InjectedBug(PLANTS["H11 leader for 30 s"], [Fault(0.7, 2.4, "isolate-leader")]),
    "deposed": InjectedBug(PLANTS["H12 no pre vote"]),
    "disk first": InjectedBug(PLANTS["H6 flush before sync"]),
    "elected": InjectedBug(
        PLANTS["H10 every vote counts"], [Fault(0.0, 2.4, "repeat", (), 0.9), *often("isolate-leader")], FIVE
    ),
    "handed over": InjectedBug(
        PLANTS["nothing is proposed again after a copy"], often("split", "n1"), replace(SHORT, gap_s=0.05)
    ),
    "late": InjectedBug(PLANTS["H14 a proposal may wait for ever"], [Fault(0.7, 2.4, "ring")]),
    "links": InjectedBug(
        PLANTS["H11 reconnecting waits 5 s"],
        [Fault(0.7, 7.0, "outage", ("n1",))],
        replace(SHORT, duration_s=7.0, clients=1, gap_s=2.0),
    ),
    "log matching": InjectedBug(PLANTS["H7 no checksum"], often("flip-bit", "n1", lasts_s=0.05)),
    "no halt": InjectedBug(PLANTS["the journal is not synced"], [Fault(1.0, 1.2, "power-all", NODES)]),
    "nobody alone": InjectedBug(PLANTS["the leader counts what it has not synced"], settings=ONE),
    "nothing lost": InjectedBug(PLANTS["a vote is forgotten by a restart"], [Fault(1.0, 1.2, "kill-all", NODES)]),
    "nothing unknown": InjectedBug(PLANTS["H8 pickle on the wire"], often("stranger", *NODES, every_s=0.05)),
    "one leader": InjectedBug(PLANTS["H16 an identity is used before it is on disk"]),
    "verified": InjectedBug(PLANTS["a follower applies what is not committed"]),
    # transactions
    "complete": InjectedBug(
        PLANTS["complete before the last acknowledgement"],
        often("crash-at", *BANKS, every_s=0.15, lasts_s=1.5, label="before-commit"),
        first=3,
    ),
    "forgets": InjectedBug(PLANTS["the horizon moved too early"]),
    "history": InjectedBug(PLANTS["an answer names the last applied entry instead of the decision's"]),
    "in reverse": InjectedBug(saga_bugs.PLANTS["a node delivers undos in any order"], None, sagas.settings, 7),
    "in turn": InjectedBug(
        saga_bugs.PLANTS["all steps are begun at once"], settings=replace(sagas.settings, duration_s=2.5)
    ),
    "liveness": InjectedBug(PLANTS["acknowledgements are not recorded"], settings=replace(SHORT, clients=1)),
    "no unhandled error": InjectedBug(PLANTS["the request to abort a branch has no name"]),
    "one outcome": InjectedBug(PLANTS["reply before commit"]),
    "runs once": InjectedBug(PLANTS["a decided or running txid runs again"]),
    "snapshot = replay": InjectedBug(PLANTS["the applied index before the decisions"], often("kill", *NODES)),
    "together": InjectedBug(PLANTS["deliver before it is decided"]),
    "voter finishes": InjectedBug(replacing((ParticipantSession, "keeps_branches", False)), settings=BUSY),
    "votes first": InjectedBug(
        PLANTS["commit on a timed-out vote"],
        [Fault(0.9, 2.5, "pause", (bank,)) for bank in BANKS],
        replace(SHORT, clients=5),
    ),
    # locks and databases
    "foreign": InjectedBug(
        PLANTS["the resolver finishes branches of another cluster"], settings=replace(SHORT, databases=1.0)
    ),
    "isolated": InjectedBug(
        lock_bugs.AMONG_PROGRAMS["a transaction does not wait for its locks"], settings=replace(LOCKS, clients=3)
    ),
    "kept": InjectedBug(
        replacing((SideChannel, "start_heartbeats", lambda self, txid, seconds: None)),
        settings=BLOCKS,
        scenario=replacing((CommitProtocol, "_prepare_all", _prepare_slowly)),
    ),
    "released": InjectedBug(replacing((ParticipantCalls, "_release_later", lambda self, names: None)), settings=BLOCKS),
    "one holder": InjectedBug(
        replacing(
            (LockTable, "_is_free", lambda self, ticket: True),
            (LocksModel, "_blockers", lambda self, waiter: []),
        ),
        settings=LOCKS,
    ),
    "tokens grow": InjectedBug(
        replacing(
            (LockTable, "_next_sequence_number", _lower_each_time),
            (LocksModel, "_next_sequence_number", _lower_each_time),
        ),
        settings=LOCKS,
    ),
    # clients that lose nodes
    "keeps waiting": InjectedBug(failover_bugs.request_stays_at_isolated_node, None, failovers.settings),
    "real deadlock": InjectedBug(failover_bugs.late_copy_is_ignored, None, failovers.locks),
    # faults that last
    "progress": InjectedBug(
        replacing((Raft, "record_sync", lambda *_: None), (SlowPeers, "patience_s", lambda *_: 0.0)),
        [Fault(2.0, lasting.settings.duration_s, "slow-syncs", NODES, 1.0)],
        lasting.settings,
    ),
    # the results that callers receive
    "applied": InjectedBug(booking_bugs.lost_node_ends_wait, often("kill", *NODES, every_s=0.8), BOOKINGS),
    "not declined": InjectedBug(booking_bugs.retry_precedes_release, often("kill", *NODES, every_s=0.8), BOOKINGS),
    "once per key": InjectedBug(booking_bugs.key_is_ignored, settings=BOOKINGS),
    "not aborted": InjectedBug(order_bugs.prepare_is_not_repeated, settings=ORDERS),
    "one key": InjectedBug(order_bugs.saga_has_several_attempts, settings=ORDERS),
}
"""The bugs, keyed by the invariant that catches each."""


_held: set[tuple[Any, ...]] = set()
"""Bug-free control runs that have already passed. Several bugs share one."""


@pytest.mark.parametrize("invariant", BUGS)
@pytest.mark.nightly
def test_each_invariant_catches_its_injected_bug(invariant: str) -> None:
    bug, faults, settings, first, scenario = BUGS[invariant]
    seeds = range(first, first + SEEDS)
    with scenario():
        seed = next((seed for seed in seeds if run(bug, seed, settings, faults)[0] == invariant), None)
        assert seed is not None, f"{invariant!r} did not find its bug in {seeds}"
        same = (seed, id(settings), scenario, *(faults or ()))
        if same not in _held:
            assert run(nullcontext, seed, settings, faults) == ("", "")
            _held.add(same)


@pytest.mark.parametrize(
    ("bug", "invariant"),
    [("together: all are told their proposal", "one outcome"), ("a quick disk is not waited for", "disk first")],
)
@pytest.mark.nightly
def test_simulator_covers_fast_paths(bug: str, invariant: str) -> None:
    """Decisions that are proposed together (handlers/decisions.py), and a sync in the loop (consensus/host.py)."""
    assert invariant in (run(PLANTS[bug], seed, BUSY, ())[0] for seed in range(1, 1 + SEEDS))


def test_unanswered_applied_proposal_is_detected() -> None:
    bug = replacing((Proposals, "batch_of", lambda self, entry: None))
    invariant, text = run(bug, 1, SHORT, ())
    assert invariant == "late"
    assert "has applied its entry" in text


def test_every_invariant_has_an_injected_bug() -> None:
    """Invariant names are collected from the first string literal in each ``require`` or ``violate`` call."""
    found = set()
    for source in Path(raftcoord.tools.sim.__file__).parent.rglob("*.py"):
        for node in ast.walk(ast.parse(source.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Call):
                called = node.func.attr if isinstance(node.func, ast.Attribute) else getattr(node.func, "id", "")
                texts = [each.value for each in node.args if isinstance(each, ast.Constant) and each.value is not False]
                if called.lstrip("_") in ("must", "require", "violate", "report_violation") and texts:
                    found.add(texts[0])
    assert found == BUGS.keys()
