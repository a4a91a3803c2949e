"""The audit log attributes each action to the operator who performed it, not to those who repeat it."""

from collections.abc import Callable
from typing import Any

import pytest

from raftcoord.api.operations import CHANGE_MEMBERS, RECORD_OUTCOME
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.audit_log import AuditEntry
from raftcoord.core.tables.lost_range import RecordLostOutcome
from raftcoord.core.tables.table import Command, TableContent
from raftcoord.core.tables.version import NEWEST
from raftcoord.errors import Unavailable
from raftcoord.node.handlers.audit_log import get_audit_formatter
from raftcoord.types import State, TicketState, TxnStatus, Verdict
from tests.node.world import Caller, Served, decided, new_txid, serving_one


async def perform_action(served: Served, client: Caller, method: str, *params: Any) -> list[tuple[str, str, str]]:
    """Send the request, and return the newest audit log entry."""
    served.clock.ms += 1
    await client.ask(method, *params)
    return [(act["who"], act["what"], act["why"]) for act in await client.ask("acts", {"limit": 1})]


async def test_repeated_acknowledge_is_not_recorded() -> None:
    async with serving_one() as served:
        client, txid = await Caller.of(served), decided(served, "a")
        assert await perform_action(served, client, "report_damage", txid, "a", "gone") == []
        first = [("ann", f"damage of branch a of {txid} acknowledged", "")]
        assert await perform_action(served, client, "acknowledge", txid, "a", "ann") == first
        assert await perform_action(served, client, "acknowledge", txid, "a", "bob") == first
        assert await perform_action(served, client, "acknowledge_all", None, served.clock.ms, "bob") == first


async def test_closing_branch_again_adds_no_audit_entry() -> None:
    async with serving_one() as served:
        client, txid = await Caller.of(served), decided(served, "a", "b", "c")
        await client.ask("complete", txid, ["a"])
        first = [("ann", f"closed: b of {txid}", "it was sold")]
        assert await perform_action(served, client, "close", [[txid, ["a", "b"]]], "ann", "it was sold") == first
        assert await perform_action(served, client, "close", [[txid, ["b"]]], "bob", "again") == first
        assert await perform_action(served, client, "close", [[txid, ["b", "c"]]], "bob", "it burnt") == [
            ("bob", f"closed: c of {txid}", "it burnt")
        ]


def test_conflicting_record_outcome_request_adds_no_audit_entry() -> None:
    text = get_audit_formatter(RECORD_OUTCOME)
    txid = new_txid()
    ann = RECORD_OUTCOME.build_request(txid, Verdict.COMMIT, ["a"], "ann", "a has committed it")
    bob = RECORD_OUTCOME.build_request(txid, Verdict.ABORT, [], "bob", "nobody has it")
    stands = TxnStatus(State.COMMITTED, RecordLostOutcome(*ann, 0).decision.reason, "", 1, 1)
    assert text is not None
    assert text(ann, stands, Ledger()) == f"outcome of {txid} recorded: COMMITTED"
    assert text(bob, stands, Ledger()) == ""


def test_retried_membership_change_is_recorded_once() -> None:
    """An operator who removes the leader gets the reply from the next leader, which finds the change already made."""
    text, ledger = get_audit_formatter(CHANGE_MEMBERS), Ledger({"version": TableContent({"version": NEWEST})})
    assert text is not None
    asked, done = CHANGE_MEMBERS.build_request("remove", "n1", "it burnt"), {"epoch": 3}
    what = text(asked, done, ledger)
    assert what == "members: remove of node n1 (epoch 3)"
    ledger.apply(AuditEntry(new_txid(), "ann", what, "it burnt"), 1, 1)
    assert text(asked, done, ledger) == ""
    assert text(asked, {"epoch": 5}, ledger)


async def test_break_lock_succeeds_when_audit_entry_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with serving_one() as served:
        client, propose = await Caller.of(served), served.consensus.propose
        assert (await client.ask("lock", "a" * 32, 1, ["stuck"], False, "job", 1, 5000, 1000))[1] == TicketState.HELD

        def refuse_acts(command: Command, deadline: float, done: Callable[[Any], None]) -> None:
            if isinstance(command, AuditEntry):
                raise Unavailable("no leader is known")
            propose(command, deadline, done)

        monkeypatch.setattr(served.consensus, "propose", refuse_acts)
        assert await client.ask("break_lock", "stuck", "ann", "its host is gone") is True
