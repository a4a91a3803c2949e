"""The manual's steps for moves and upgrades keep the cluster, its decisions and the application."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import psycopg
import pytest

from raftcoord import COMMIT, TxId
from raftcoord.databases import gid as gids
from tests.judges.operations.hosts import HOSTS, Hosts
from tests.judges.operations.manual import commands
from tests.support.pages import section
from tests.support.until import until

pytestmark = pytest.mark.xdist_group("grown")
slow = pytest.mark.slow("it starts three nodes")


@slow
def test_admin_directory_finds_moved_nodes(grown: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    commits, admin = grown.commits(), grown.root / "host1/admin"
    shutil.copytree(grown.directory("host1"), admin, ignore=shutil.ignore_patterns("data"))
    (admin / "cluster.yaml").write_text((admin / "cluster.yaml").read_text().replace("n1", "retired"))
    grown.power_off(*HOSTS)
    moved = {host: f"{address}0" for host, address in grown.addresses.items()}
    for host in HOSTS:
        file = grown.directory(host) / "cluster.yaml"
        for each in HOSTS:
            file.write_text(file.read_text().replace(f"{grown.addresses[each]}:", f"{moved[each]}:"))
        assert grown.call(grown.directory(host), f"node start n{host[-1]}").code == 0
    monkeypatch.setattr(grown, "addresses", moved)
    until(grown.is_whole, "the moved nodes vote")

    (name,) = re.findall(r"copy (\S+) from a node's directory", grown.call(admin, "status").stdout)
    source = grown.directory("host2") / name
    until(lambda: all(address in source.read_text() for address in moved.values()), "the node has stored the addresses")
    shutil.copy(source, admin)
    assert grown.call(admin, "status").code == 0
    assert commits <= grown.commits()


@slow
def test_steps_before_database_upgrade_finish_prepared_branches(grown: Hosts) -> None:
    committed, undecided = TxId.new(), TxId.new()
    with grown.client() as client, psycopg.connect(grown.server.url("stock"), autocommit=True) as stock:
        stock.execute("CREATE TABLE upgraded (txid text)")
        for txid in (committed, undecided):
            gid = gids.make(client.cluster_id(), txid, "stock")
            writes = f"INSERT INTO upgraded VALUES ('{txid}'); INSERT INTO raftcoord.marks (gid) VALUES ('{gid}')"
            stock.execute(f"BEGIN; {writes}; PREPARE TRANSACTION '{gid}'")
        client.decide(committed, COMMIT, ["stock"])

    def follow() -> bool:
        lines = [line.removeprefix("raftcoord ") for _, line in commands("Upgrade a database server")]
        listed = "".join([grown.call(grown.directory("host1"), line).stdout for line in lines][1:])
        return str(committed) not in listed and str(undecided) not in listed

    until(follow, "no branch is listed")
    assert grown.column("stock", "SELECT gid FROM pg_prepared_xacts") == []
    assert grown.column("stock", "SELECT txid FROM upgraded") == [str(committed)]


def test_installing_release_keeps_previous_environment(tmp_path: Path) -> None:
    """``python3`` is a stub, because a real installation needs the network."""
    [block] = re.findall(r"mkdir /opt/[^`]+", section("Upgrade a cluster"))
    link = tmp_path / "raftcoord"
    stub = tmp_path / "python3"
    stub.write_text('#!/bin/sh\nmkdir "$3/bin" && echo "#!/bin/sh" >"$3/bin/pip" && chmod +x "$3/bin/pip"\n')
    stub.chmod(0o755)

    def install(release: str) -> bool:
        script = re.sub(r"raftcoord-[\d.]+", f"raftcoord-{release}", block).replace("/opt/", "./")
        script = script.replace("-sfT ./", f"-sfT {tmp_path}/")
        variables = {"PATH": f"{tmp_path}:{os.defpath}"}
        return subprocess.run(["bash", "-c", script], cwd=tmp_path, env=variables, check=False).returncode == 0

    link.mkdir()  # an installation that has a directory instead of the link
    assert (install("1"), list(link.iterdir())) == (False, [])
    link.rename(tmp_path / "raftcoord-old")
    assert [install(release) for release in ("2", "3", "2")] == [True, True, False]
    assert (link.resolve().name, (tmp_path / "raftcoord-2/bin/pip").exists()) == ("raftcoord-3", True)
