"""An undecided transaction is found from any node, and its voters are neither forgotten nor replaced."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcoord import COMMIT, AsyncClient, Client, TxId, Unavailable
from raftcoord.api import operations
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord_cli.cluster.top_screen import TopScreen, _refresh_transactions
from raftcoord_cli.cluster.view import ClusterView
from tests.support.shell import Shell, Site
from tests.support.until import until

pytestmark = pytest.mark.cluster

NODES = ("n1", "n2", "n3")


@pytest.fixture
def own_site(tmp_path: Path) -> Iterator[Site]:
    cluster = LocalCluster(write_local_config(tmp_path), throwaway=True)
    try:
        cluster.start_all()
        cluster.start_participant("bob", tmp_path / "bob.db", arguments=["--open", "bob=0"])
        with Client.from_config(cluster.config) as client:
            site = Site(cluster, client, ["bob"])
            site.settle()
            yield site
    finally:
        cluster.stop_all()


async def refresh_waiting_list(site: Site) -> TopScreen:
    screen = TopScreen(order=1)
    async with AsyncClient.from_config(site.config) as client:
        await _refresh_transactions(client, screen)
    return screen


@pytest.mark.slow("starts three nodes, and waits for one that is paused")
def test_voter_of_undecided_transaction_is_kept(own_site: Site) -> None:
    client = own_site.client
    shell = Shell(own_site.config)
    listing = ("txn", "ls", "--state", "undecided")
    assert "no undecided transactions at any node" in shell.run(*listing).stdout

    txid = TxId.new()
    payload = [{"op": "add", "key": "bob", "amount": 1}]
    with Client.from_config(own_site.config, prefer="any") as program:
        program.ask(operations.CALL, txid, "bob", payload, 90_000)
    relay = next(name for name in NODES if client.admin.node_info(name)["undecided_votes"])
    other = next(name for name in NODES if name != relay)
    own_site.cluster.kill_participant("bob")
    until(lambda: all(client.admin.node_info(name)["absent"] for name in NODES))

    (row,) = shell.json(*listing)["transactions"]
    assert (row["txid"], row["node"], row["running"]["ballots"]) == (str(txid), relay, {"bob": "yes"})
    assert "bob: yes" in shell.run(*listing).stdout
    waiting = until(lambda: asyncio.run(refresh_waiting_list(own_site)).rows, "the transaction is old enough for top")
    assert [row["txid"] for row in waiting] == [txid]
    (problem,) = shell.json("status")["problems"]
    assert str(txid) in problem["todo"]
    assert problem["run"] == "raftcoord txn ls --state undecided"
    for node in (relay, other):
        with pytest.raises(Unavailable, match=f"{txid} at {relay}. Keep its name and its data"):
            client.ask_node(node, operations.FORGET_PARTICIPANT, "bob", "ann")
        with pytest.raises(Unavailable, match=f"txn resolve {txid}"):
            client.ask_node(node, operations.REPLACE_PARTICIPANT, "bob", "1a" * 16, "ann")

    own_site.cluster.pause(relay)
    try:
        with pytest.raises(Unavailable, match=f"{relay}, which could not be asked"):
            client.ask_node(other, operations.FORGET_PARTICIPANT, "bob", "ann")
        partial = shell.run(*listing)
    finally:
        own_site.cluster.resume(relay)
    assert "at the nodes that responded" in partial.stdout
    assert f"transactions of {relay} are unknown" in partial.stderr

    client.resolve(txid)
    until(lambda: not client.admin.transactions("undecided"))
    assert shell.json("participant", "forget", "bob", "--as", "ann", "-y")["identity"] == ""


@pytest.mark.slow("starts three nodes, and waits until an open decision is late")
def test_open_branch_is_not_blamed_for_lost_quorum(own_site: Site) -> None:
    client = own_site.client
    client.decide(TxId.new(), COMMIT, ["orders"])
    until(lambda: all(client.admin.node_info(name)["open"] for name in NODES))
    until(lambda: "has waited" in own_site.run("status").stdout)
    own_site.cluster.kill("n1")
    own_site.cluster.kill("n2")
    until(lambda: client.admin.node_info("n3")["leader"] is None)

    assert "has waited" not in Shell(own_site.config).run("status").stdout
    screen = asyncio.run(refresh_waiting_list(own_site))
    screen.view = ClusterView("demo", client.admin.nodes())
    shown = "\n".join(line.plain for line in screen._render_list(10, 200))
    assert "waits for a leader" in shown
    assert "transactions of n1 are unknown" in shown
