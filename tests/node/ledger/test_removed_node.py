"""A node that keeps running after its removal receives no more entries, so it must not list its outdated ledger."""

from pathlib import Path

import pytest

from raftcoord import COMMIT, Client, TxId, Unavailable
from raftcoord.api import operations
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from tests.support.until import until

pytestmark = pytest.mark.cluster


def test_only_members_answer_listings(tmp_path: Path) -> None:
    cluster = LocalCluster(write_local_config(tmp_path, 3, "demo"), throwaway=True)
    try:
        cluster.start_all()
        with Client.from_config(cluster.config) as client:
            names = ("n1", "n2", "n3")
            until(lambda: all(peer["up"] for name in names for peer in client.admin.node_info(name)["peers"].values()))
            removed = client.admin.node_info()["node"]  # the node that this client uses
            client.admin.remove_node(removed, why="retired", timeout=30)
            until(lambda: client.admin.node_info(removed)["role"] == "removed")
            txid = TxId.new()
            client.decide(txid, COMMIT, ["a"])

            for operation, *arguments in (
                (operations.TRANSACTIONS,),
                (operations.SHOW, txid),
                (operations.DAMAGES,),
                (operations.ACTS,),
                (operations.PARTICIPANTS,),
                (operations.LOCKS,),
                (operations.WATCH, None, "", 1000),
            ):
                answers = client.ask_each(operation, *arguments, timeout=30)
                assert isinstance(answers.pop(removed), Unavailable), operation.name
                assert not any(isinstance(answer, Exception) for answer in answers.values()), answers
            until(lambda: client.admin.show(txid))
    finally:
        cluster.stop_all()
