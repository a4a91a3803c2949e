"""``raftcoord resource unlock-copy``: frees the locks in a copy of a database that has prepared branches."""

from pathlib import Path
from typing import Any

import pytest

from raftcoord import TxId
from raftcoord.databases import drivers
from raftcoord.databases import gid as gids
from raftcoord.databases.gid import Gid
from raftcoord.databases.owners import Owner
from raftcoord.databases.protocols import BranchStatus
from raftcoord.processes.local_cluster import write_local_config
from tests.databases.banks import CLUSTER, OTHER_CLUSTER, Bank, MariaDbBank, PostgreSqlBank, SqliteBank
from tests.support.shell import raftcoord

KINDS = {"postgresql": PostgreSqlBank, "mariadb": MariaDbBank}


def prepare_branch(bank: Bank, cluster: str) -> Gid:
    """Prepare a branch that adds 1, then disconnect as if the program had exited."""
    gid = gids.make(cluster, TxId.new(), "bank")
    session = drivers.session(bank.connect(), gid.branch)
    session.enter()
    session.run(bank.dialect.begin(gid, checked=False))
    bank.add(session.given, 1)
    session.run(bank.dialect.prepare(gid, marks=True))
    bank.disconnect(session)
    return gid


@pytest.mark.parametrize("kind", ["postgresql", "mariadb", "sqlite"])
def test_unlock_copy_rolls_back_foreign_branches(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server: Any = None if kind == "sqlite" else request.getfixturevalue(f"own_{kind}")
    bank = SqliteBank(tmp_path / "bank.db") if server is None else KINDS[kind](server)
    config = write_local_config(tmp_path)
    assert config.path is not None
    with config.path.open("a") as file:
        file.write(f"resources: [{{name: bank, url: '{bank.url}'}}]\n")
    cluster_id = [CLUSTER]
    monkeypatch.setattr("raftcoord.admin.resources.cluster_of", lambda _: cluster_id[0])
    command = ("resource", "unlock-copy", "bank", "-c", str(config.path))
    for cluster in (CLUSTER, OTHER_CLUSTER):
        bank.other.run(bank.dialect.add_owner(Owner(cluster, "bank")))
    used = prepare_branch(bank, OTHER_CLUSTER)
    assert bank.other.run(bank.dialect.commit_prepared(used)) is BranchStatus.COMMITTED
    foreign = prepare_branch(bank, OTHER_CLUSTER)

    refused = raftcoord(*command, "-y")
    assert refused.code == 2
    assert f"is not a copy: cluster {OTHER_CLUSTER} also uses this database" in refused.stderr
    assert foreign in [each.gid for each in bank.other.run(bank.dialect.list_prepared(None))]

    bank.other.run(bank.dialect.delete_rows(f"FROM {bank.dialect.marks} WHERE gid = '{used}'"))
    assert raftcoord(*command, "-y").code == 2, "the branch is newer than the owner"
    owner = Owner(CLUSTER, "bank")  # as `raftcoord resource init` writes it into a copy
    bank.other.run(bank.dialect.delete_rows(f"FROM {bank.dialect.marks} WHERE gid = '{owner}'"))
    unnamed = raftcoord(*command, "-y")
    assert unnamed.code == 2, "without the owner nothing shows whether the other cluster still works there"
    assert "raftcoord resource init bank" in unnamed.stderr
    bank.other.run(bank.dialect.add_owner(owner))

    asked = raftcoord(*command)
    assert asked.code == 2
    assert f"Roll back 1 branch of cluster {OTHER_CLUSTER}" in asked.stderr
    cluster_id[0] = ""
    assert "Start the nodes" in raftcoord(*command, "-y").stderr
    cluster_id[0] = OTHER_CLUSTER
    assert "nothing was changed" in raftcoord(*command, "-y").stdout
    assert foreign in [each.gid for each in bank.other.run(bank.dialect.list_prepared(None))]

    cluster_id[0] = CLUSTER
    ended = raftcoord(*command, "-y")
    assert (ended.code, ended.stdout.strip()) == (0, "bank: rolled back 1 branch of other clusters")
    assert foreign not in [each.gid for each in bank.other.run(bank.dialect.list_prepared(None))]
    bank.sql("UPDATE accounts SET amount = amount + 10 WHERE name = 'alice'")
    assert bank.balance() == 111
    bank.close()
