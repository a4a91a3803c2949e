"""Breaking a lock affects only its holders at that time, however late the command commits."""

from typing import Any

import pytest

from raftcoord import AsyncClient
from raftcoord.api.messages.roster import NodeAddress
from raftcoord.api.operations import BREAK_LOCK
from raftcoord.core.tables.decisions import Complete, Decide
from raftcoord.core.tables.locks import Break, LockTable, Release
from raftcoord.limits import NodeBounds
from raftcoord.rpc import codes
from raftcoord.rpc.codes import RpcError
from raftcoord.types import State, TicketState, TxId
from tests.node.world import NO, SILENCE, Bank, Caller, Served, new_txid, serving_one
from tests.support.until import async_until

HOLDER, NEXT = "a1" * 16, "b2" * 16


def lock(client: Caller, lease: str, flow: int, **given: Any) -> Any:
    shared, wounds, is_transaction = (given.get(name, False) for name in ("shared", "wounds", "is_transaction"))
    return client.begin("lock", lease, 1, ["job"], shared, "test", flow, 60_000, 20_000, wounds, is_transaction)


def holder(served: Served) -> str:
    return "".join(ticket.lease for ticket in served.consensus.ledger[LockTable].holders("job"))


async def proposed(served: Served, kind: type) -> None:
    """Commit the held proposals that precede a command of this kind, and keep holding that command."""
    consensus = served.consensus
    while not any(isinstance(command, kind) for command, _ in consensus.waiting):
        await async_until(lambda: consensus.waiting)
        if not any(isinstance(command, kind) for command, _ in consensus.waiting):
            consensus.release()


async def test_break_lock_applied_after_release_does_not_affect_next_holder() -> None:
    async with serving_one() as served:
        client = await Caller.of(served)
        await lock(client, HOLDER, 1)
        waits = lock(client, NEXT, 2)
        await async_until(lambda: len(served.consensus.ledger[LockTable]) == 2)
        served.consensus.held = True
        broken = client.begin("break_lock", "job", "ann", "its host is gone")
        await proposed(served, Break)
        served.consensus.log.append(Release(HOLDER, (1,)))
        served.consensus.held = False
        served.consensus.release()
        await broken
        assert (await waits)[1] == TicketState.HELD
        assert holder(served) == NEXT


async def test_break_lock_applied_after_abort_does_not_affect_next_holder() -> None:
    async with serving_one() as served:
        client, txid = await Caller.of(served), new_txid()
        bank = await Bank("bank", prepare=SILENCE, abort=SILENCE).join(served)
        submitted = client.begin("submit", txid, {"bank": 1}, 20_000, "decided", "", ["job"])
        await bank.hears("prepare", txid)
        waits = lock(client, NEXT, 2)
        await async_until(lambda: len(served.consensus.ledger[LockTable]) == 2)
        served.consensus.held = True
        broken = client.begin("break_lock", "job", "ann", "she waits")
        await proposed(served, Decide)
        served.consensus.release()
        await proposed(served, Break)
        served.consensus.log.append(Complete(((txid, ("bank",)),)))
        served.consensus.held = False
        served.consensus.release()
        await broken
        assert (await waits)[1] == TicketState.HELD
        assert holder(served) == NEXT
        bank.speak(NO)
        assert (await submitted)[0] == State.ABORTED


@pytest.mark.parametrize("given", ["shared", "wounds"])
async def test_transaction_locks_must_be_exclusive(given: str) -> None:
    async with serving_one() as served:
        error = await (await Caller.of(served)).refused(
            "lock", str(new_txid()), 1, ["job"], given == "shared", "test", 1, 60_000, 1_000, given == "wounds", True
        )
        assert (error.code, "exclusive" in error.message) == ("bad_request", True)


async def test_far_future_txid_cannot_take_locks() -> None:
    async with serving_one() as served:
        late = TxId.new(served.clock.ms + 10 * 365 * 86_400_000, bytes(10))
        client = await Caller.of(served)
        error = await client.refused("lock", str(late), 1, ["job"], False, "test", 1, 60_000, 1_000, False, True)
        assert "ahead of this node's clock" in error.message


async def test_unconfirmed_break_lock_returns_not_known() -> None:
    """A retry is unsafe, because it could take the lock from the next holder."""
    async with serving_one(bounds=NodeBounds(ask_ms=100)) as served:
        client = await Caller.of(served)
        await lock(client, HOLDER, 1)
        served.consensus.held = True
        broken = client.begin("break_lock", "job", "ann", "its host is gone")
        await proposed(served, Break)
        with pytest.raises(RpcError) as error:
            await broken
        assert error.value.code == codes.NOT_KNOWN


@pytest.mark.parametrize("is_transaction", [False, True])
async def test_delayed_break_lock_does_not_affect_next_holder(
    is_transaction: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving_one() as served, AsyncClient([NodeAddress("127.0.0.1", served.node.client_port)]) as operator:
        client, lease, ask, sent = await Caller.of(served), str(new_txid()), operator.admin.ask, {}

        async def record(operation: Any, *args: Any, timeout: float) -> Any:
            sent[operation] = args
            return await ask(operation, *args, timeout=timeout)

        monkeypatch.setattr(operator.admin, "ask", record)
        await lock(client, HOLDER, 1)
        await operator.admin.break_lock("job", "ann", "it hangs")
        await lock(client, lease, 2, is_transaction=is_transaction)
        await ask(BREAK_LOCK, *sent[BREAK_LOCK])
        assert holder(served) == lease
        assert not served.proposed(Decide)
        assert len(await operator.admin.acts()) == 1
