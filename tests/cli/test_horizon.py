"""``raftcoord horizon lower`` on a real node whose horizon is in the future."""

import time
from collections.abc import Iterator
from contextlib import closing

import pytest

from raftcoord import limits
from raftcoord.core.tables.table import TableChange
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.storage.node_db import NodeDb, Write
from tests.support.shell import Shell, Site
from tests.support.until import until

pytestmark = pytest.mark.cluster

DAY_MS = 86_400_000
SENTENCE = "what was forgotten stays forgotten"


@pytest.fixture
def shell(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    """A running node whose horizon is two days ahead."""
    config = write_local_config(tmp_path_factory.mktemp("cluster"), nodes=1)
    with closing(NodeDb.open(config.node("n1").data_dir, cluster_name=config.cluster, node="n1")) as db:
        ahead = TableChange(fields={"horizon_ms": now_ms() + 2 * DAY_MS})
        db.write(Write(None, [], None, {"horizon": ahead}, None, None))
    cluster = LocalCluster(config, throwaway=True)
    try:
        cluster.start_all()
        yield Shell(config)
    finally:
        cluster.stop_all()


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def horizon_ms(shell: Shell) -> int:
    (node,) = shell.json("status")["nodes"]
    value: int = node["horizon_ms"]
    return value


def test_future_horizon_is_detected_and_lowered(shell: Shell) -> None:
    until(lambda: shell.run("status").code == 0, "there is a leader")
    assert horizon_ms(shell) > now_ms() + DAY_MS
    wrong = [row for row in shell.json("doctor", code=2)["rows"] if row["verdict"] == "error"]
    assert [(row["check"], "raftcoord horizon lower --as NAME" in row["fix"]) for row in wrong] == [("horizon", True)]
    refusal = shell.refusal("horizon", "lower", "--as", "anna")
    assert f"--say '{SENTENCE}'" in refusal
    assert "--after" in refusal
    before = now_ms()
    found = shell.json("horizon", "lower", "--as", "anna", "--say", SENTENCE)
    beyond_ms = limits.ClockBounds.future_ms_max + limits.ClockBounds.spread_ms_max
    assert before + beyond_ms <= found["horizon_ms"] <= now_ms() + beyond_ms + limits.ClockBounds.spread_ms_max
    until(lambda: horizon_ms(shell) == found["horizon_ms"], "the node has applied the new horizon")
    assert "nothing to lower" in shell.refusal("horizon", "lower", "--as", "anna", "--say", SENTENCE, code=5)


def test_lowering_horizon_requires_all_nodes(site: Site) -> None:
    leader = site.json("status")["leader"]
    stopped = next(node.name for node in site.config.nodes if node.name != leader)
    site.json("node", "stop", stopped)
    try:
        said = site.refusal("horizon", "lower", "--as", "anna", "--say", SENTENCE, code=5)
        assert f"the clock of node {stopped} is not known, and nothing was changed" in said
        assert f"raftcoord node start {stopped}" in said
    finally:
        site.json("node", "start", stopped)
    site.settle()
