"""A participant name is bound to the first state that connects, until an operator replaces the binding."""

import asyncio
from contextlib import closing
from pathlib import Path

import pytest

from raftcoord import limits
from raftcoord._internal.env import Env
from raftcoord.config import Address
from raftcoord.core.tables.participants import Bind
from raftcoord.errors import LocalProtocolError, Unavailable
from raftcoord.limits import NodeBounds
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.participants.worker import Worker
from raftcoord.types import State, Verdict
from tests.node.local_consensus import Log
from tests.node.world import Bank, Caller, Served, new_txid, serving, serving_one
from tests.support.until import async_until

ONE, OTHER, THIRD = "1a" * 16, "2b" * 16, "3c" * 16


def bank(name: str, identity: str, instance: int = 1) -> Bank:
    made = Bank(name)
    made.identity, made.instance = identity, f"{name}-{instance}"
    return made


def bound(served: Served, name: str = "a") -> str:
    known = served.consensus.ledger.participants.get(name)
    return known.identity if known else ""


async def refused(bank: Bank, served: Served) -> str:
    with pytest.raises(LocalProtocolError) as caught:
        await bank.join(served)
    return str(caught.value)


async def pass_read_barrier(served: Served) -> None:
    await async_until(lambda: served.consensus.waiting)
    served.consensus.release()


async def test_first_identity_is_bound_on_all_nodes() -> None:
    async with serving(Log("n1", "n2", "n3")) as nodes:
        await bank("a", ONE).join(*nodes)
        assert [bound(node) for node in nodes] == [ONE] * 3
        for node in nodes:
            said = await refused(bank("a", OTHER, 2), node)
            assert ONE[:8] in said
            assert OTHER[:8] in said
            assert "raftcoord participant replace a" in said
            assert len(node.node.sessions.live_sessions("a")) == 1


async def test_two_state_files_cannot_share_one_name(tmp_path: Path) -> None:
    """Otherwise each would get some of the branches, and outcomes for the other's branches."""
    async with serving(Log("n1", "n2", "n3")) as nodes:
        addresses = [Address("127.0.0.1", node.node.client_port) for node in nodes]
        with (
            closing(SqliteParticipant(tmp_path / "1.db")) as first,
            closing(SqliteParticipant(tmp_path / "2.db")) as second,
        ):
            workers = [Worker(each, "bank-a", addresses, Env.real()) for each in (first, second)]
            serving_them = [asyncio.create_task(worker.run()) for worker in workers]
            try:
                await async_until(lambda: any(worker.ready.is_set() for worker in workers))
                await async_until(lambda: all(len(node.node.sessions.live_sessions("bank-a")) == 1 for node in nodes))
                loser = workers[0] if workers[1].ready.is_set() else workers[1]
                links = loser._nodes._links
                await async_until(lambda: all("another state" in link._dialer.last_error for link in links))
                assert not loser.ready.is_set()
                assert bound(nodes[0], "bank-a") in (first.identity(), second.identity())
            finally:
                for worker in workers:
                    worker.stop()
                await asyncio.gather(*serving_them)


test_two_state_files_cannot_share_one_name.REAL_TIME = True  # type: ignore[attr-defined]
"""Each worker reads its file in a thread, for which a virtual clock does not wait."""


async def test_instances_sharing_state_are_all_admitted() -> None:
    async with serving_one() as served:
        await bank("a", ONE, 1).join(served)
        await bank("a", ONE, 2).join(served)
        assert len(served.node.sessions.live_sessions("a")) == 2
        assert len(served.proposed(Bind)) == 1


async def test_concurrent_bindings_admit_one_identity() -> None:
    async with serving(Log("n1", "n2")) as (n1, n2):
        for node in (n1, n2):
            node.consensus.held = True
        one, other = bank("a", ONE), bank("a", OTHER, 2)
        joining = [asyncio.ensure_future(one.join(n1)), asyncio.ensure_future(other.join(n2))]
        await async_until(lambda: n1.proposed(Bind) and n2.proposed(Bind))
        assert not n1.node.sessions.names()
        assert not n2.node.sessions.names()
        for node in (n1, n2):
            node.consensus.held = False
            node.consensus.release()
        done = await asyncio.gather(*joining, return_exceptions=True)
        assert [type(each) for each in done] == [Bank, LocalProtocolError]
        assert bound(n1) == bound(n2) == ONE


async def test_lagging_node_refuses_unknown_participant() -> None:
    async with serving(Log("n1", "n2")) as (n1, n2):
        n2.consensus.behind = True
        await bank("a", ONE).join(n1)
        joining = asyncio.ensure_future(bank("a", OTHER, 2).join(n2))
        await async_until(lambda: n2.proposed(Bind))
        assert not n2.node.sessions.names()
        n2.consensus.behind = False
        n2.consensus.catch_up()
        with pytest.raises(LocalProtocolError, match="another state"):
            await joining


async def test_only_bound_participants_connect_without_leader() -> None:
    async with serving_one() as served:
        await bank("a", ONE).join(served)
        served.consensus.refusing = Unavailable("no leader")
        await bank("a", ONE, 2).join(served)
        joining = asyncio.ensure_future(bank("b", OTHER).join(served))
        done, _ = await asyncio.wait([joining], timeout=0.05)
        assert not done
        served.consensus.refusing = None
        await joining


@pytest.mark.parametrize("given", [None, OTHER])
async def test_replace_participant_binds_name_to_new_identity(given: str | None) -> None:
    log = Log("n1", "n2")
    async with serving(log) as (n1, n2):
        lost = await bank("a", ONE).join(n1, n2)
        client = await Caller.of(n1)
        assert "stop it first" in (await client.refused("replace_participant", "a", OTHER, "ops")).message
        new = bank("a", OTHER, 2)
        await refused(new, n1)
        lost.leave()
        await async_until(lambda: not n1.node.sessions.names())
        done = await client.ask("replace_participant", "a", given, "ops@example")
        assert (done["identity"], done["before"], done["who"]) == (OTHER, ONE, "ops@example")
        assert done["at_ms"] == n1.clock.ms
        assert bound(n2) == OTHER
        await new.join(n1, n2)
        assert "another state" in await refused(lost, n1)
        again = await client.ask("replace_participant", "a", OTHER, "somebody else")
        assert again["who"] == "ops@example"


async def test_replace_closes_old_sessions_on_all_nodes() -> None:
    async with serving(Log("n1", "n2")) as (n1, n2):
        lost = await bank("a", ONE).join(n2)
        await (await Caller.of(n1)).ask("replace_participant", "a", OTHER, "ops")
        await async_until(lambda: not n2.node.sessions.names())
        assert lost.conns[0].closed


async def test_replaced_participant_is_not_asked_to_prepare() -> None:
    async with serving_one() as served:
        lost = await bank("a", ONE).join(served)
        served.consensus.log.append(Bind("a", OTHER, ONE, "ops", 1))
        client, txid = await Caller.of(served), new_txid()
        assert (await client.submit(txid, "a", timeout_ms=300))[0] == State.ABORTED
        assert ("prepare", txid) not in lost.heard


async def test_replace_participant_requires_unambiguous_identity() -> None:
    async with serving_one() as served:
        client = await Caller.of(served)
        assert "no state is bound" in (await client.refused("replace_participant", "a", None, "ops")).message
        (await bank("a", ONE).join(served)).leave()
        await async_until(lambda: not served.node.sessions.names())
        nobody = await client.refused("replace_participant", "a", None, "ops")
        assert (nobody.code, "no new state was refused here" in nobody.message) == ("unavailable", True)
        await refused(bank("a", OTHER), served)
        await refused(bank("a", THIRD), served)
        two = (await client.refused("replace_participant", "a", None, "ops")).message
        assert OTHER in two
        assert THIRD in two
        assert "Stop" not in two  # both have disconnected already, and still count
        assert "--identity" in two
        assert bound(served) == ONE
        for bad in ("", "nonsense", OTHER.upper(), 7):
            assert "32 hex digits" in (await client.refused("replace_participant", "a", bad, "ops")).message
        assert "your name must have" in (await client.refused("replace_participant", "a", THIRD, " ")).message
        assert (await client.ask("replace_participant", "a", THIRD, "ops"))["identity"] == THIRD


async def test_replace_returns_to_the_old_state_only_by_its_identity() -> None:
    async with serving_one() as served:
        client = await Caller.of(served)
        (await bank("a", ONE).join(served)).leave()
        await async_until(lambda: not served.node.sessions.names())
        for restarted in (OTHER, ONE):
            await refused(bank("a", restarted), served)
            assert (await client.ask("replace_participant", "a", None, "ops"))["identity"] == OTHER
        (await bank("a", OTHER).join(served)).leave()
        await async_until(lambda: not served.node.sessions.names())
        assert f"--identity {ONE}" in (await client.refused("replace_participant", "a", None, "ops")).message
        assert (await client.ask("replace_participant", "a", ONE, "ops"))["identity"] == ONE


async def test_concurrent_replace_reports_conflict() -> None:
    async with serving(Log("n1", "n2")) as (n1, n2):
        (await bank("a", ONE).join(n1)).leave()
        for node in (n1, n2):
            node.consensus.held = True
        asked = [
            (await Caller.of(n1)).begin("replace_participant", "a", OTHER, "ops"),
            (await Caller.of(n2)).begin("replace_participant", "a", THIRD, "dev"),
        ]
        for node in (n1, n2):
            await pass_read_barrier(node)
        await async_until(lambda: len(n1.proposed(Bind)) + len(n2.proposed(Bind)) == 3)
        for node in (n1, n2):
            node.consensus.held = False
            node.consensus.release()
        first, second = await asyncio.gather(*asked, return_exceptions=True)
        assert first["identity"] == OTHER
        assert "nothing was changed" in str(second)
        assert "ops" in str(second)


async def test_unconfirmed_replace_returns_not_known() -> None:
    async with serving_one(bounds=NodeBounds(ask_ms=100)) as served:
        (await bank("a", ONE).join(served)).leave()
        await async_until(lambda: not served.node.sessions.names())
        client, served.consensus.held = await Caller.of(served), True
        error, _ = await asyncio.gather(
            client.refused("replace_participant", "a", OTHER, "ops"), pass_read_barrier(served)
        )
        assert error.code == "not_known"


@pytest.mark.parametrize("is_given", [False, True])
async def test_repeated_replace_succeeds_and_is_audited_once(is_given: bool) -> None:
    async with serving_one() as served:
        client, running = await Caller.of(served), await bank("a", ONE).join(served)
        for count, identity in enumerate((OTHER, THIRD, ONE, OTHER), 1):
            served.clock.ms += 1
            running.leave()
            await async_until(lambda: not served.node.sessions.names())
            too_early = await client.refused("replace_participant", "a", None, "ops")
            assert too_early.code == "unavailable"
            await refused(bank("a", identity), served)
            request = "replace_participant", "a", identity if is_given else None, "ops"
            done = await client.ask(*request)
            assert await client.ask(*request) == done
            running = await bank("a", identity).join(served)
            assert await client.ask(*request) == done
            assert len(await client.ask("acts", {})) == count


async def test_isolated_node_does_not_report_outdated_binding() -> None:
    async with serving_one() as served:
        client, consensus = await Caller.of(served), served.consensus
        consensus.log.append(Bind("a", ONE, "", "", 1))
        consensus.behind, consensus.refusing = True, Unavailable("no leader is known")
        consensus.log.append(Bind("a", OTHER, ONE, "ops", 2))
        consensus.log.append(Bind("b", THIRD, "", "", 3))
        assert (await client.refused("replace_participant", "a", ONE, "ops")).code == "unavailable"
        assert (await client.refused("forget_participant", "b", "ops")).code == "unavailable"


async def test_participant_without_identity_is_refused_once_name_is_bound(caplog: pytest.LogCaptureFixture) -> None:
    async with serving_one() as served:
        old = await bank("a", "").join(served)
        await bank("a", "", 2).join(served)
        said = [record.getMessage() for record in caplog.records if "has no identity" in record.getMessage()]
        assert len(said) == 1
        await bank("a", ONE, 3).join(served)
        await async_until(lambda: len(served.node.sessions.live_sessions("a")) == 1)
        assert old.conns[0].closed
        assert "has no identity" in await refused(bank("a", "", 4), served)


@pytest.mark.parametrize("bad", ["x" * 32, "1a", "1A" * 16, 5, b"1a" * 16])
async def test_malformed_identity_is_refused(bad: object) -> None:
    async with serving_one() as served:
        assert "32 hex digits" in await refused(bank("a", bad), served)  # type: ignore[arg-type]
        assert not served.proposed(Bind)


async def test_forgotten_name_can_be_bound_again() -> None:
    async with serving_one() as served:
        client = await Caller.of(served)
        first = await bank("a", ONE).join(served)
        assert "stop it first" in (await client.refused("forget_participant", "a", "ops")).message
        first.leave()
        await async_until(lambda: not served.node.sessions.names())
        assert (await client.ask("forget_participant", "a", "ops"))["before"] == ONE
        assert "no state is bound" in (await client.refused("forget_participant", "a", "ops")).message
        await bank("a", OTHER).join(served)
        assert bound(served) == OTHER


async def test_participant_over_limit_is_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "PARTICIPANTS_MAX", 2)
    async with serving_one() as served:
        first = await bank("a", ONE).join(served)
        await bank("b", ONE).join(served)
        assert "raftcoord participant forget" in await refused(bank("c", ONE), served)
        first.leave()
        await async_until(lambda: "a" not in served.node.sessions.names())
        await (await Caller.of(served)).ask("forget_participant", "a", "ops")
        await bank("c", ONE).join(served)


async def test_refused_identity_list_is_bounded() -> None:
    async with serving_one(bounds=NodeBounds(participants_refused_max=2)) as served:
        await bank("a", ONE).join(served)
        for identity in (OTHER, THIRD, "4d" * 16):
            await refused(bank("a", identity), served)
        [row] = await (await Caller.of(served)).ask("participants")
        assert row["refused"] == [THIRD, "4d" * 16]
        assert (row["name"], row["identity"], row["sessions"]) == ("a", ONE, 1)


async def test_resource_name_is_never_bound() -> None:
    async with serving(Log("n1"), resources=("db",)) as (served,):
        assert "is a resource" in await refused(bank("db", ONE), served)
        assert not served.proposed(Bind)


async def test_bound_participant_commits_normally() -> None:
    async with serving_one() as served:
        await bank("a", ONE).join(served)
        client, txid = await Caller.of(served), new_txid()
        assert (await client.submit(txid, "a"))[0] == State.COMMITTED
        decision = served.decision(txid)
        assert decision is not None
        assert decision.verdict is Verdict.COMMIT
