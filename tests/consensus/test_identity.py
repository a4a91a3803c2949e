"""Node identities. Before founding, a name belongs to its first identity; afterwards, to the member's identity."""

import asyncio
import shutil
from collections.abc import Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord import limits
from raftcoord.config import Address
from raftcoord.consensus.identity import (
    NON_MEMBER_TTL_S,
    ConfiguredNode,
    Identities,
    Introduction,
    NonMember,
    parse_introduction,
)
from raftcoord.consensus.peers import Peers
from raftcoord.core.tables.decisions import DecideResult
from raftcoord.core.tables.members import Member, Members, make_initial_members, to_list
from raftcoord.errors import ConfigError, Unavailable
from raftcoord.limits import NodeBounds
from raftcoord.processes.ports import find_free_ports
from raftcoord.types import NodeName, State
from tests.consensus.cluster import Cluster, config_in
from tests.support.until import async_until

N1, N2, N3, N4 = (NodeName(f"n{number}") for number in (1, 2, 3, 4))
OWN, ONE, OTHER, FOURTH = "00" * 16, "01" * 16, "02" * 16, "03" * 16
FILE = {name: ConfiguredNode(number, f"h{number}:1", f"h{number}:2") for number, name in enumerate((N1, N2, N3), 1)}
FOUNDING = make_initial_members(
    {N1: (1, OWN, "h1:1", "h1:2"), N2: (2, ONE, "h2:1", "h2:2"), N3: (3, OTHER, "h3:1", "h3:2")}
)
CONFIRMED = FOUNDING.with_new_epoch()
FOUR = CONFIRMED.with_learner(N4, FOURTH, "h4:1", "h4:2")


class TrackedIdentities(Identities):
    """The identities of n1 in a three-node cluster. ``changes`` counts the ``on_change`` calls."""

    def __init__(self, members: Members | None = None, joined: Members | None = None, **known: str) -> None:
        self.changes = 0
        super().__init__(OWN, N1, FILE, known, members, joined, on_change=self._changed)

    def _changed(self) -> None:
        self.changes += 1


def make_hello(
    name: NodeName,
    identity: str,
    knows: str = OWN,
    members: Members | None = None,
    names: tuple[str, ...] = ("n1", "n2", "n3"),
) -> Introduction:
    """Return a hello of that node."""
    return Introduction(name, identity, knows, names, members, "h9:1", "h9:2")


# -- before the founding ----------------------------------------------------------------------------------------------


def test_new_identity_is_confirmed_only_after_storing() -> None:
    one = TrackedIdentities()
    one.check(make_hello(N2, ONE))
    assert (one.unsaved, one.stored_identity(N2), one.changes) == ({N2: ONE}, "", 1)
    assert not one.is_mutually_confirmed(make_hello(N2, ONE), told="")
    one.mark_saved(one.unsaved)
    assert (one.unsaved, one.stored_identity(N2)) == ({}, ONE)
    assert one.is_mutually_confirmed(make_hello(N2, ONE), told=ONE)
    one.check(make_hello(N2, ONE))
    assert one.changes == 1, "nothing new is to be stored"


def test_both_ends_must_confirm_identities() -> None:
    one = TrackedIdentities(n2=ONE)
    assert not one.is_mutually_confirmed(make_hello(N2, ONE, knows=""), told=ONE)
    assert not one.is_mutually_confirmed(make_hello(N2, ONE, knows=OTHER), told=ONE)
    assert not one.is_mutually_confirmed(make_hello(N2, ONE), told=""), "the other end could not know that we know it"
    assert one.is_mutually_confirmed(make_hello(N2, ONE), told=ONE)


@pytest.mark.parametrize("stored", [False, True])
def test_second_identity_for_name_is_refused(stored: bool) -> None:
    one = TrackedIdentities()
    one.check(make_hello(N2, ONE))
    if stored:
        one.mark_saved(one.unsaved)
    with pytest.raises(
        ConfigError, match="node n2 was wiped or replaced: its identity is 02020202, and 01010101 was expected"
    ):
        one.check(make_hello(N2, OTHER))
    one.check(make_hello(N2, ONE))


@pytest.mark.parametrize("names", [("n1", "n2"), ("n1", "n2", "n3", "n4"), ("n1", "n2", "n4"), ()])
def test_peer_with_different_node_list_is_refused(names: tuple[str, ...]) -> None:
    one = TrackedIdentities()
    with pytest.raises(
        ConfigError, match=r"node n2 was started for the nodes .*, and node n1 for n1, n2, n3; use the same"
    ):
        one.check(make_hello(N2, ONE, names=names))
    assert one.unsaved == {}


def test_peer_with_same_identity_as_local_node_is_refused() -> None:
    for one in (TrackedIdentities(), TrackedIdentities(CONFIRMED)):
        with pytest.raises(ConfigError, match="another process uses a copy of the data of node n1"):
            one.check(make_hello(N1, OWN))


HELLO = {
    "node": "n2",
    "identity": ONE,
    "knows": "",
    "nodes": ["n1", "n2", "n3"],
    "members": None,
    "addresses": ["h2:1", "h2:2"],
}


def test_hello_carries_all_required_fields() -> None:
    assert parse_introduction(HELLO) == Introduction(N2, ONE, "", ("n1", "n2", "n3"), None, "h2:1", "h2:2")
    assert parse_introduction(HELLO | {"members": to_list(FOUR)}).members == FOUR
    assert parse_introduction(TrackedIdentities(FOUR).build_introduction(N2)).members == FOUR


@pytest.mark.parametrize(
    "wrong",
    [
        *({"identity": said} for said in (None, "", 5, ONE.encode(), ONE[1:], ONE + "0", "G" * 32, "FF" * 16)),
        {"knows": None},
        {"nodes": None},
        {"nodes": ["n"] * 8},
        {"nodes": [5]},
        {"nodes": ["n" * 33]},
        {"members": []},
        {"members": [1, 1, 1, [], []]},
        {"addresses": ["h:1"]},
        {"addresses": ["h:1", "h" * 301]},
        {"addresses": 5},
    ],
)
def test_incomplete_hello_is_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"did not send its identity and the members"):
        parse_introduction(HELLO | wrong)


@pytest.mark.parametrize("address", ["", "h", "h:0", "h:99999", "h h:1", "\x1b[2J:1"])
def test_invalid_peer_address_is_refused(address: str) -> None:
    """It would be replicated, and each node would dial it."""
    with pytest.raises(ConfigError, match=r"is not an address|must have a port"):
        parse_introduction(HELLO | {"addresses": ["h:1", address]})


def test_founding_requires_meeting_all_peers() -> None:
    one = TrackedIdentities(n2=ONE, n3=OTHER)
    assert (one.founding_members, one.waiting_for) == (None, [N2, N3])
    one.mark_confirmed(N3)
    assert (one.founding_members, one.waiting_for) == (None, [N2])
    one.mark_confirmed(N2)
    assert (one.founding_members, one.waiting_for, one.changes) == (FOUNDING, [], 2)
    one.set_members(FOUNDING)
    assert (one.founding_members, one.waiting_for) == (None, [])


def test_founding_requires_odd_node_count() -> None:
    even = Identities(OWN, N1, {N1: FILE[N1], N2: FILE[N2]}, {"n2": ONE}, None, on_change=lambda: None)
    even.mark_confirmed(N2)
    with pytest.raises(ConfigError, match="cannot be created with 2 nodes"):
        _ = even.founding_members


def test_single_node_founds_its_cluster_at_once() -> None:
    alone = Identities(OWN, N1, {N1: FILE[N1]}, {}, None, on_change=lambda: None)
    assert alone.founding_members == make_initial_members({N1: (1, OWN, "h1:1", "h1:2")})


def test_founding_membership_from_peer_is_ignored() -> None:
    """Nodes may disagree about identities until the first leader confirms the membership."""
    one = TrackedIdentities()
    one.check(make_hello(N2, ONE, members=FOUNDING))
    assert (one.reported, one.invitation, one.unsaved) == (None, None, {N2: ONE})


def test_node_joins_membership_that_lists_its_identity() -> None:
    one = TrackedIdentities()
    one.check(make_hello(N2, ONE, members=FOUR))
    assert (one.invitation, one.changes) == (FOUR, 1)
    one.set_members(FOUR)
    assert one.invitation is None


def test_hello_from_one_peer_lets_node_join_as_learner_but_not_voter() -> None:
    """That membership may never commit, and another one may list a different identity for this node."""
    one = TrackedIdentities()
    one.check(make_hello(N2, ONE, members=CONFIRMED))
    assert (one.invitation, one.unsaved) == (None, {N2: ONE})
    as_learner = CONFIRMED._replace(members=tuple(m._replace(voter=m.id != 1) for m in CONFIRMED.members))
    one.check(make_hello(N2, ONE, members=as_learner))
    assert one.invitation == as_learner


def test_node_does_not_join_membership_that_omits_it() -> None:
    one = TrackedIdentities()
    with pytest.raises(
        ConfigError, match="node n1 was wiped or replaced: its identity is 00000000, and 0a0a0a0a was expected"
    ):
        one.check(make_hello(N2, ONE, members=_with(OWN, "0a" * 16)))
    with pytest.raises(
        ConfigError, match=r"node n1 is no longer a member .*n2, n3; to add it, run `raftcoord node add n1`"
    ):
        one.check(make_hello(N2, ONE, members=CONFIRMED.without_member(N1)))
    assert (one.reported, one.unsaved) == (None, {})


def _with(old: str, new: str) -> Members:
    changed = tuple(m._replace(identity=new) if m.identity == old else m for m in CONFIRMED.members)
    return CONFIRMED._replace(members=changed)


# -- after it ---------------------------------------------------------------------------------------------------------


def test_members_are_matched_by_identity() -> None:
    one = TrackedIdentities(CONFIRMED)
    one.check(make_hello(N2, ONE))
    assert (one.id_of(N2, ONE), one.id_of(N3, ONE), one.id_of(N2, FOURTH)) == (2, None, None)
    with pytest.raises(ConfigError, match="uses the data of another node"):
        one.check(make_hello(N3, ONE))
    with pytest.raises(ConfigError) as refusal:
        one.check(make_hello(N2, FOURTH))
    assert str(refusal.value) == (
        "node n2 was wiped or replaced: its identity is 03030303, and 01010101 was expected; if its data is lost, run "
        "`raftcoord node replace n2`; otherwise restore its data directory"
    )
    assert one.find_rejected(N2) == NonMember(FOURTH, "h9:1", "h9:2")
    with pytest.raises(ConfigError, match=r"node n4 is no member of this cluster, .* run `raftcoord node add n4`"):
        one.check(make_hello(N4, "0a" * 16))
    assert set(one.non_members()) == {N2, N4}
    one.set_members(CONFIRMED.with_learner(N4, "0a" * 16, "", ""))
    assert (set(one.non_members()), one.id_of(N4, "0a" * 16)) == ({N2}, 4)


def test_tracked_non_members_are_bounded() -> None:
    one = TrackedIdentities(CONFIRMED)
    for number in range(4, 4 + limits.MEMBERS_MAX + 1):
        with pytest.raises(ConfigError):
            one.check(make_hello(NodeName(f"n{number}"), f"{number:032x}"))
    assert len(one.non_members()) == limits.MEMBERS_MAX
    assert N4 not in one.non_members()


def test_disconnected_non_member_expires() -> None:
    """Otherwise a node wiped twice could be added with its previous identity, blocking all further additions."""
    now = [100.0]
    one = Identities(OWN, N1, FILE, {}, CONFIRMED, on_change=lambda: None, now=lambda: now[0])
    with pytest.raises(ConfigError):
        one.check(make_hello(N4, FOURTH))
    now[0] += NON_MEMBER_TTL_S
    assert set(one.non_members()) == {N4}
    now[0] += 0.001
    assert (one.non_members(), one.find_rejected(N4)) == ({}, None)


def test_node_from_uncommitted_membership_can_be_added() -> None:
    """The leader must not treat the node as a member, because the change that listed it never committed."""
    now = [100.0]
    one = Identities(OWN, N1, FILE, {}, CONFIRMED, on_change=lambda: None, now=lambda: now[0])
    one.check(make_hello(N2, ONE, members=CONFIRMED.with_member_replaced(N3, FOURTH, "h4:1", "h4:2")))
    one.check(make_hello(N3, FOURTH))
    assert (one.non_members(), one.find_rejected(N3)) == ({N3: NonMember(FOURTH, "h9:1", "h9:2")}, None)
    now[0] += NON_MEMBER_TTL_S + 1
    assert (set(one.non_members()), set(one.non_members(linked={FOURTH}))) == (set(), {N3})
    one.set_members(CONFIRMED.with_member_replaced(N3, FOURTH, "h4:1", "h4:2"))
    assert one.non_members(linked={FOURTH}) == {}


def test_newer_membership_is_accepted_from_old_or_new_member() -> None:
    one = TrackedIdentities(CONFIRMED)
    one.check(make_hello(N2, ONE, members=FOUR))
    assert (one.reported, one.id_of(N4, FOURTH), one.changes) == (FOUR, 4, 1)
    behind = TrackedIdentities(CONFIRMED)
    behind.check(make_hello(N4, FOURTH, members=FOUR))
    assert (behind.reported, behind.peer_addresses[N4]) == (FOUR, "h4:1")


def test_non_member_cannot_report_membership_that_omits_local_node() -> None:
    one = TrackedIdentities(CONFIRMED)
    with pytest.raises(ConfigError, match="no member"):
        one.check(make_hello(N4, FOURTH, members=FOUR.without_member(N1)))
    assert one.reported is None


def test_reported_membership_survives_log_changes() -> None:
    one = TrackedIdentities(FOUR)
    one.set_members(CONFIRMED)
    assert (one.members, one.reported, one.id_of(N4, FOURTH)) == (CONFIRMED, FOUR, 4)
    one.set_members(FOUR.with_learner_promoted())
    assert one.reported is None
    learner = Identities(
        FOURTH, N4, {**FILE, N4: ConfiguredNode(4, "", "")}, {}, CONFIRMED, FOUR, on_change=lambda: None
    )
    assert learner.id_of(N4, FOURTH) == 4


def test_config_with_other_nodes_is_reported_as_conflict() -> None:
    assert TrackedIdentities(CONFIRMED).config_conflict == ""
    assert TrackedIdentities().config_conflict == ""
    one = TrackedIdentities(make_initial_members({N1: (1, OWN, "", "")}).with_new_epoch())
    assert one.config_conflict.startswith(
        "cluster.yaml names the nodes n1, n2, n3, and the members of this cluster are n1 (epoch 2"
    )


def test_outdated_config_is_not_a_conflict() -> None:
    one = TrackedIdentities(FOUR.with_learner_promoted())
    assert (one.config_conflict, one.is_config_outdated) == ("", True)
    assert (TrackedIdentities(CONFIRMED).is_config_outdated, TrackedIdentities().is_config_outdated) == (False, False)


def test_reported_membership_resolves_config_conflict() -> None:
    before = make_initial_members(
        {N1: (1, OWN, "", ""), N2: (2, ONE, "", ""), N4: (3, FOURTH, "", "")}
    ).with_new_epoch()
    after = before.without_member(N4).with_learner(N3, OTHER, "", "")
    one = TrackedIdentities(before)
    assert one.config_conflict
    one.check(make_hello(N2, ONE, members=after))
    assert one.config_conflict == ""


# -- real nodes -------------------------------------------------------------------------------------------------------

Test = Callable[[Cluster], Coroutine[Any, Any, None]]


def run(directory: Path, test: Test, nodes: int = 3, bounds: NodeBounds = NodeBounds()) -> None:
    async def within() -> None:
        async with Cluster(config_in(directory, nodes), bounds) as cluster:
            await test(cluster)
            assert cluster.halted == []

    asyncio.run(within())


def awaited(cluster: Cluster, name: str) -> set[str]:
    return {peer for peer, link in cluster.nodes[name].status.peers_status().items() if link["awaited"]}


def test_bootstrap_needs_all_nodes_but_restart_needs_only_majority(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.start("n1", "n2")
        await async_until(lambda: awaited(cluster, "n1") == awaited(cluster, "n2") == {"n3"}, "n1 and n2 to meet")
        waiting = cluster.decide("n1", wait=0.3)
        assert isinstance(await waiting, Unavailable)
        assert [node.status.position().role for node in cluster.nodes.values()] == ["waiting", "waiting"]
        await cluster.start("n3")
        await cluster.decided(await cluster.leader())
        await cluster.agreed()
        await cluster.stop()
        await cluster.start("n1", "n3")
        assert isinstance(await cluster.decide(await cluster.leader()), DecideResult)
        assert awaited(cluster, "n1") == awaited(cluster, "n3") == set()

    run(tmp_path, test)


def test_replaced_node_rejoins_and_catches_up(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.start()
        leader = await cluster.leader()
        wiped, _ = await cluster.followers()
        txids = [await cluster.decided(leader) for _ in range(3)]
        before = cluster.dbs[wiped].load().node_uuid.hex()
        await cluster.wipe(wiped)
        txids += [await cluster.decided(leader) for _ in range(3)]
        answer = await cluster.replace(wiped)
        identity = cluster.dbs[wiped].load().node_uuid.hex()
        assert (answer["node"], answer["step"]) == (wiped, "replace")
        assert answer["by"] in {*cluster.names} - {wiped}
        assert identity != before
        await cluster.voting(*cluster.names)
        await cluster.agreed()
        node = cluster.nodes[wiped]
        assert [node.ledger.state(txid) for txid in txids] == [State.COMMITTED] * 6
        assert {(m.id, m.identity) for one in cluster.nodes.values() for m in in_ledger(one) if m.name == wiped} == {
            (4, identity)
        }
        await cluster.stop(leader)
        assert isinstance(await cluster.decide(wiped), DecideResult), "it counts for a majority"

    run(tmp_path, test)


def in_ledger(node: Any) -> tuple[Member, ...]:
    members: Members | None = node.ledger.members
    assert members is not None
    return members.members


def test_members_survive_restart_compaction_and_snapshot(
    tmp_path: Path,
) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.start()
        leader = await cluster.leader()
        wiped, behind, *_ = await cluster.followers()
        await cluster.agreed()
        last = cluster.nodes[behind].status.position().log_last
        await cluster.stop(behind)
        await cluster.wipe(wiped)
        await cluster.replace(wiped)
        await async_until(
            lambda: cluster.nodes[wiped].status.position().role == "follower",
            "it to vote, though one that is down has not met it",
        )
        for _ in range(12):
            await cluster.decided(leader)
        await async_until(lambda: cluster.nodes[leader].status.position().log_first > last + 1, "the log to be cut")
        await cluster.start(behind)
        await cluster.agreed()
        assert cluster.nodes[behind].status.position().log_first > last, (
            "it learned the members by the log, not by a copy"
        )
        members = cluster.nodes[leader].ledger.members
        await cluster.stop()
        await cluster.start()
        await cluster.decided(await cluster.leader())
        await cluster.agreed()
        assert {node.ledger.members for node in cluster.nodes.values()} == {members}
        assert {db.load().members for db in cluster.dbs.values()} == {members}

    run(tmp_path, test, nodes=5, bounds=NodeBounds(log_tail_entries=2, log_compact_slack=2))


def test_old_node_is_refused_after_replacement(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.start()
        leader = await cluster.leader()
        replaced, other = await cluster.followers()
        await cluster.agreed()
        await cluster.stop(replaced)
        kept = tmp_path / "kept"
        (tmp_path / replaced).rename(kept)
        await cluster.start(replaced)
        await cluster.replace(replaced)
        await cluster.voting(*cluster.names)
        await cluster.agreed()
        await cluster.stop(replaced)
        (tmp_path / replaced).rename(tmp_path / "new")
        kept.rename(tmp_path / replaced)
        await cluster.start(replaced)
        for one in (leader, other):
            await async_until(
                lambda one=one: "was wiped or replaced" in cluster.link(replaced, one)["why"], "the refusal"
            )
            assert not cluster.link(one, replaced)["up"]
        assert isinstance(await cluster.decide(leader), DecideResult)

    run(tmp_path, test)


def test_removed_node_is_disconnected_immediately(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.start()
        leader = await cluster.leader()
        removed, other = await cluster.followers()
        await cluster.agreed()
        await cluster.change("remove", removed)
        for one in (leader, other):
            await async_until(
                lambda one=one: removed not in cluster.nodes[one].status.peers_status(), "the end of the link"
            )
            await async_until(lambda one=one: not cluster.link(removed, one)["up"], "the end of the other link")
        last = cluster.nodes[removed].status.position().log_last
        txid = await cluster.decided(leader)
        assert cluster.nodes[removed].status.position().log_last == last
        assert cluster.nodes[removed].ledger.state(txid) is State.UNDECIDED
        await async_until(lambda: "is no longer a member" in cluster.link(removed, other)["why"], "the reason")

    run(tmp_path, test)


def test_rejection_is_logged_on_both_nodes(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")

    async def test(cluster: Cluster) -> None:
        await cluster.start()
        await cluster.leader()
        wiped = (await cluster.followers())[0]
        await cluster.agreed()
        caplog.clear()
        await cluster.wipe(wiped)
        others = [name for name in cluster.names if name != wiped]
        said = f"node {wiped} was wiped or replaced: its identity is"
        for line in (
            *(f"{other} peer port: refused the hello of" for other in others),
            *(f"{other} -> {wiped}: {said}" for other in others),
            *(f"{wiped} -> {other}: {said}" for other in others),
        ):
            await async_until(lambda line=line: line in caplog.text, line)
        assert (
            caplog.text.count(f"{wiped}: does not take part before it has connected to each of {', '.join(others)}")
            == 1
        )

    run(tmp_path, test)


def test_two_wiped_nodes_of_five_rejoin_one_at_a_time(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.start()
        leader = await cluster.leader()
        one, other, *_ = await cluster.followers()
        txid = await cluster.decided(leader)
        await cluster.stop(one, other)
        await cluster.wipe(one)
        await cluster.wipe(other)
        for wiped in (one, other):
            await cluster.replace(wiped)
            await async_until(
                lambda wiped=wiped: cluster.nodes[wiped].status.position().role == "follower", "it to vote"
            )
        await cluster.agreed()
        assert {node.ledger.state(txid) for node in cluster.nodes.values()} == {State.COMMITTED}

    run(tmp_path, test, nodes=5)


def test_duplicate_process_is_refused_while_first_responds(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.start()
        leader = await cluster.leader()
        copied, other = await cluster.followers()
        await cluster.agreed()
        await cluster.stop(copied)
        shutil.copytree(tmp_path / copied, tmp_path / "copy" / copied)
        await cluster.start(copied)
        await cluster.agreed()
        ports = iter(find_free_ports(2))
        nodes = tuple(
            replace(
                node,
                data_dir=tmp_path / "copy" / node.name,
                **({} if node.name != copied else {"peer": at(next(ports)), "client": at(next(ports))}),
            )
            for node in cluster.config.nodes
        )
        async with Cluster(replace(cluster.config, nodes=nodes)) as second:
            await second.start(copied)
            for one in (leader, other):
                await async_until(
                    lambda one=one: "two processes use the data" in second.link(copied, one)["why"], "the refusal"
                )
            await cluster.decided(copied)
            assert not any(link["up"] for link in second.nodes[copied].status.peers_status().values())

    run(tmp_path, test)


def at(port: int) -> Address:
    return Address("127.0.0.1", port)


def test_id_from_newer_membership_takes_precedence() -> None:
    """n4 was added as 4 and that was lost; then n5 was added as 4, and n4 as 5."""
    fifth = "04" * 16
    phantom = CONFIRMED.with_learner(N4, FOURTH, "h4:1", "h4:2")
    later = (
        CONFIRMED.with_learner(NodeName("n5"), fifth, "h5:1", "h5:2")
        .with_learner_promoted()
        .with_learner(N4, FOURTH, "h4:1", "h4:2")
    )
    one = TrackedIdentities(phantom)
    one.check(make_hello(N2, ONE, members=later))
    assert (one.id_of(N4, FOURTH), one.id_of(NodeName("n5"), fifth)) == (5, 4)


def test_renumbered_peers_stay_connected() -> None:
    """The ids derived from cluster.yaml differ from those in the actual membership."""
    told: list[tuple[int, bool]] = []
    ids = {"n1": 2, "n2": 3}
    peers: Any = SimpleNamespace(
        _up={1: "n1", 2: "n2"},
        _identity={"n1": "", "n2": ""},
        _identities=SimpleNamespace(id_of=lambda name, _: ids[name]),
        _listener=SimpleNamespace(on_link=lambda number, up: told.append((number, up))),
    )
    Peers._renumber(peers)
    assert peers._up == {2: "n1", 3: "n2"}
    assert {number for number, up in dict(told).items() if up} == {2, 3}
