"""The invariants detect real violations and accept legitimate participant behaviour."""

from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord import fencing_token
from raftcoord.consensus.engine import MEMBERS, NO_OP
from raftcoord.core.tables.decisions import Decide
from raftcoord.core.tables.locks import Acquire
from raftcoord.core.tables.members import encode, make_initial_members
from raftcoord.core.tables.version import NEWEST, RaiseVersion
from raftcoord.participants.interface import Abort, Commit, Prepare
from raftcoord.storage.node_db import StoredState
from raftcoord.storage.records import Entry
from raftcoord.tools.sim.checks.branches import BranchChecker
from raftcoord.tools.sim.checks.synced_disks import DurabilityChecker, Violation
from raftcoord.tools.sim.checks.waits import Waits
from raftcoord.tools.sim.workloads.lock_programs import LockPrograms, _HeldLock
from raftcoord.types import NodeName, TxId, Verdict, Vote

OLD, NEW = (TxId.new(1_700_000_000_000 + at, bytes(10)) for at in (0, 1))
PAYLOAD = [{"op": "add", "key": "a1", "amount": 1}]


@pytest.mark.parametrize("told", [True, False])
def test_checker_allows_new_yes_vote_on_account_after_failed_abort_write(told: bool) -> None:
    found: list[Violation] = []
    branches = BranchChecker(["n1"], ["bank"], found.append)
    branches.locking = frozenset({"bank"})
    branches.on_replies("bank", [(Prepare(OLD, PAYLOAD, 0), Vote.yes())], [OLD])
    if told:
        branches.on_failed_batch("bank", [Abort(OLD)])
    # The abort was stored, so after a restart the bank votes yes on the next transaction before the redelivery.
    branches.on_replies("bank", [(Prepare(NEW, PAYLOAD, 0), Vote.yes())], [NEW])
    assert [violation.invariant for violation in found] == ([] if told else ["together"])


def test_two_yes_votes_on_one_account_are_a_violation() -> None:
    found: list[Violation] = []
    branches = BranchChecker(["n1"], ["bank"], found.append)
    branches.locking = frozenset({"bank"})
    branches.on_replies("bank", [(Prepare(OLD, PAYLOAD, 0), Vote.yes())], [OLD])
    branches.on_failed_batch("bank", [Abort(OLD)])
    branches.on_replies("bank", [(Prepare(NEW, PAYLOAD, 0), Vote.yes())], [OLD, NEW])
    assert [violation.invariant for violation in found] == ["together"]


def prepared(payload: object) -> tuple[BranchChecker, list[Violation]]:
    """Set up a bank that has voted yes on ``payload`` for NEW, which holds a lock with token 7."""
    found: list[Violation] = []
    branches = BranchChecker(["n1", "n2"], ["bank"], found.append)
    branches.ledger_model.apply(RaiseVersion(NEWEST), 1, 6)
    branches.ledger_model.apply(Acquire(str(NEW), 1, "p", 1_000, ("a",), False, 5, 0, branches=("bank",)), 1, 7)
    branches.on_replies("bank", [(Prepare(NEW, payload, 0), Vote.yes())], [NEW])
    return branches, found


def test_commit_with_wrong_payload_is_a_violation() -> None:
    branches, found = prepared(PAYLOAD)
    branches.on_submitted("c1", NEW, {"bank": PAYLOAD})
    assert not found
    branches.on_submitted("c2", NEW, {"bank": [{**PAYLOAD[0], "amount": 2}]})
    assert [violation.invariant for violation in found] == ["one outcome"]


@pytest.mark.parametrize("token", [7, 6, 0, {"$lock": "token"}])
def test_participant_must_receive_fencing_token(token: object) -> None:
    branches, found = prepared([{"op": "fence", "key": "a", "token": token}])
    branches.on_submitted("c1", NEW, {"bank": [{"op": "fence", "key": "a", "token": fencing_token()}]})
    assert [violation.invariant for violation in found] == ([] if token == 7 else ["one outcome"])


@pytest.mark.parametrize("locks", [frozenset(), frozenset({"a"})])
def test_second_run_with_locks_is_a_violation_unless_txid_reused(locks: frozenset[str]) -> None:
    branches, found = prepared(PAYLOAD)
    branches.on_reuse(OLD)
    for txid in (OLD, NEW):
        branches.submitted[txid] = ("bank",)
        branches.locks[txid] = locks
        branches.on_prepare_sent("n1", txid, "bank", known=False)
        assert not found
        branches.on_prepare_sent("n2", txid, "bank", known=False)
    assert [(violation.invariant, violation.txid) for violation in found] == ([("runs once", NEW)] if locks else [])


@pytest.mark.parametrize(("proposer", "expected"), [("n1", ["together"]), ("n2", [])])
def test_abort_must_name_the_branches_that_its_own_run_has_asked(proposer: str, expected: list[str]) -> None:
    branches, found = prepared(PAYLOAD)
    branches.submitted[OLD] = ("bank",)
    branches.record_run("n1", OLD)
    branches.on_prepare_sent("n1", OLD, "bank", known=False)
    branches.on_requests_received("bank", [Prepare(OLD, PAYLOAD, 0)])
    branches.record_run("n2", OLD)
    branches.check_abort_branches(proposer, Decide(OLD, Verdict.ABORT, (), "no vote in time", "", 0))
    assert [violation.invariant for violation in found] == expected


@pytest.mark.parametrize("stored", [True, False])
def test_checker_lets_wiped_node_vote_only_if_readmission_is_on_disk(stored: bool) -> None:
    found: list[Violation] = []
    identities = {NodeName(f"n{number}"): str(number) * 32 for number in (1, 2, 3)}
    members = make_initial_members(
        {name: (int(name[1]), identity, "peer:1", "client:1") for name, identity in identities.items()}
    )
    disks = DurabilityChecker(list(identities), found.append)
    disks.on_wiped("n2", removed=False)
    disks._identity["n2"] = identities[NodeName("n2")]
    log = [Entry(NO_OP, 1, 0), Entry(MEMBERS + encode(members) if stored else NO_OP, 2, 1)]
    disks._record_disk_state(
        "n1", StoredState(1, None, log, 1, 0, {}, bytes(16), {})
    )  # what n1 finds when it starts again
    disks.check_may_vote("n2", "an acknowledgement")
    assert [violation.invariant for violation in found] == ([] if stored else ["one leader"])


@pytest.mark.parametrize("request_", [Commit(OLD), Abort(OLD)])
@pytest.mark.parametrize("stored", [True, False])
def test_checker_counts_failed_commit_write_as_committed_if_stored(request_: Commit | Abort, stored: bool) -> None:
    found: list[Violation] = []
    branches = BranchChecker(["n1"], ["bank"], found.append)
    branches.on_replies("bank", [(Prepare(OLD, PAYLOAD, 0), Vote.yes())], [OLD])
    branches.on_failed_batch("bank", [request_])
    branches.on_replies("bank", [], [] if stored else [OLD])  # after its restart
    assert branches.has_committed(OLD, "bank") == (stored and isinstance(request_, Commit))
    assert not found


@pytest.mark.parametrize("wound", [True, False])
def test_preemptible_lock_counts_as_preempted_while_all_nodes_are_down(wound: bool) -> None:
    world: Any = SimpleNamespace(machines={})
    lock: Any = SimpleNamespace(names=["a"])
    lockers = LockPrograms(world, SimpleNamespace(), 1, Waits(world), is_ordered=False)
    assert lockers._was_wounded(_HeldLock("k1", lock, False, 1, wound)) == wound
