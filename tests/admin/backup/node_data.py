"""Data directories of nodes, for the tests of backups."""

from contextlib import closing
from pathlib import Path

from raftcoord.config import Config
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.cluster_id import SetClusterId
from raftcoord.core.tables.decisions import Decide
from raftcoord.storage.node_db import Entry, NodeDb, Write
from raftcoord.types import TxId, Verdict

T = TxId.new()
CLUSTER = "00112233aabbccdd"


def made(config: Config, name: str, *, entries: int, cluster: str = CLUSTER) -> Path:
    """Create a node's data with this many applied entries: the cluster's creation, followed by decisions."""
    directory = config.node(name).data_dir
    ledger = Ledger()
    with closing(NodeDb.open(directory, cluster_name=config.cluster, node=name)) as db:
        for index in range(2, entries + 2):
            command = (
                SetClusterId(cluster) if index == 2 else Decide(TxId.new(T.ms + index), Verdict.COMMIT, (), "", "", 1)
            )
            ledger.apply(command, 1, index)
        rows = [Entry(b"\x01", index, 1) for index in range(2, entries + 2)]
        db.write(Write(None, rows, (1, None), ledger.take_changes(), (entries + 1, 1), None))
    return directory
