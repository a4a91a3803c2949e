"""One resolver process for several clusters that use the same database."""

import json
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftcoord import COMMIT, Client, State, TxId
from raftcoord.config import Config
from raftcoord.databases import gid as gids
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from tests.databases.banks import PostgreSqlBank
from tests.databases.prepared_branches import leave
from tests.support.shell import PROGRAM, process, raftcoord
from tests.support.until import until

pytestmark = pytest.mark.cluster


class Site:
    """A cluster of one node, whose resource "ledger" is the database of all."""

    def __init__(self, directory: Path, name: str, pg: PostgreSqlBank) -> None:
        (directory / name).mkdir()
        config = write_local_config(directory / name, nodes=1, cluster=name)
        assert config.path is not None
        self.file = str(config.path)
        config.path.write_text(config.to_yaml() + f"resources:\n  - {{name: ledger, url: '{pg.url}'}}\n")
        self.cluster = LocalCluster(Config.load(self.file), throwaway=True)

    def start(self) -> None:
        self.cluster.start_all()
        self.client = Client.from_config(self.file)
        self.id = self.client.cluster_id(timeout=30)

    def leave(self, pg: PostgreSqlBank) -> tuple[TxId, TxId]:
        """Two branches of a program that has died. The first takes 10 from alice, and is committed in the ledger."""
        committed, undecided = (leave(pg, gids.make(self.id, TxId.new(), "ledger"), each).txid for each in (-10, 0))
        assert self.client.decide(committed, COMMIT, ["ledger"], timeout=30)
        return committed, undecided


@pytest.fixture
def sites(tmp_path: Path, pg: PostgreSqlBank) -> Iterator[list[Site]]:
    """Three clusters. The last one is not started."""
    with ExitStack() as ends:
        made = [Site(tmp_path, name, pg) for name in ("east", "west", "north")]
        for site in made[:2]:
            ends.callback(site.cluster.stop_all)
            site.start()
            ends.callback(site.client.close)
        yield made


def options(sites: list[Site]) -> list[str]:
    return [word for site in sites for word in ("-c", site.file)]


@pytest.mark.nightly
def test_cluster_outage_does_not_block_other_clusters(sites: list[Site], pg: PostgreSqlBank, tmp_path: Path) -> None:
    with (tmp_path / "log").open("w") as log:
        command = [*PROGRAM, "resolver", "run", "-o", "json", *options(sites)]
        running = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True)
    try:
        assert running.stdout is not None
        ready = [json.loads(running.stdout.readline()) for _ in sites]
        assert [(each["resolver"], each["resources"]) for each in ready] == [
            ("east", ["ledger"]),
            ("west", ["ledger"]),
            ("north", ["ledger"]),
        ]
        for site in sites[:2]:
            running.send_signal(signal.SIGSTOP)  # on a slow machine it would abort the first branch before the decision
            committed, undecided = site.leave(pg)
            running.send_signal(signal.SIGCONT)
            until(lambda: not pg.prepared("ledger"), "no branch is prepared")
            assert site.client.status(committed).state is State.COMMITTED
            assert site.client.status(undecided).state is State.ABORTED
        assert pg.balance() == 80
        for words in ("east/ledger: ", "west/ledger: ", "north/ledger ("):
            until(lambda words=words: words in (tmp_path / "log").read_text(), words)  # type: ignore[misc]
        running.send_signal(signal.SIGINT)
        assert running.wait(30) == 0
    finally:
        running.kill()
        running.communicate()


@pytest.mark.nightly
def test_run_once_prefixes_resources_with_cluster_name(sites: list[Site], pg: PostgreSqlBank) -> None:
    sites[0].leave(pg)
    ended = process("resolver", "run", "--once", *options(sites))
    assert ended.code == 5, ended
    east, west, north = ended.stdout.splitlines()
    assert "east/ledger (" in east
    assert "1 committed, 1 rolled back" in east
    assert "west/ledger (" in west
    assert "north/ledger (" in north
    assert not pg.prepared("ledger")


def test_invalid_config_files_prevent_start(sites: list[Site], tmp_path: Path) -> None:
    east, west, _ = sites
    refused = raftcoord("resolver", "run", "--once", "-c", east.file, "-c", east.file)
    assert (refused.code, "describe the same cluster" in refused.stderr) == (2, True)
    Path(west.file).write_text(west.cluster.config.to_yaml().partition("resources:")[0])
    refused = raftcoord("resolver", "run", "--once", "-c", east.file, "-c", west.file)
    assert (refused.code, f"{west.file} names no resources" in refused.stderr) == (2, True)
