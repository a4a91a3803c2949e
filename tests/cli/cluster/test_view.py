"""Cluster status: reports on missing nodes, and throughput between two snapshots."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord.api.reports.times import BOUNDS_MS
from raftcoord.errors import Unavailable
from raftcoord.processes.local_cluster import write_local_config
from raftcoord_cli.cluster import view
from raftcoord_cli.cluster.view import throughput_between
from tests.support.statuses import IDLE_NODE


def test_wait_for_leader_timeout_explains_each_unreachable_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """n1 is running but unreachable because cluster.yaml changed, so advice to read its log would not help."""
    monkeypatch.setattr(view, "LEADER_TIMEOUT_S", 0)

    async def nodes(timeout: float) -> Any:
        return {name: Unavailable("connection refused") for name in ("n1", "n2")}

    client: Any = SimpleNamespace(admin=SimpleNamespace(nodes=nodes))
    local: Any = SimpleNamespace(pid={"n1": 4711}.get)
    with pytest.raises(Unavailable) as refused:
        asyncio.run(view.wait_for_leader(client, write_local_config(tmp_path), local))
    assert "n1 does not respond at its address in cluster.yaml; if the address has changed, restart the node" in str(
        refused.value
    )
    assert "n2 has exited; check its log: raftcoord node logs n2" in str(refused.value)


def test_hanging_disk_is_not_blamed_on_a_branch() -> None:
    answers: Any = {"n1": {**IDLE_NODE, "damages": 0, "disk_hang_s": 74.0, "oldest_open_ms": 1, "wall_ms": 74_000}}
    [warning] = view.ClusterView("demo", answers)._warnings()
    assert "the disk of n1 hangs" in warning.plain


def test_releases_are_shown_only_if_they_differ() -> None:
    def warnings(*releases: str) -> list[str]:
        answers: Any = {f"n{at}": {**IDLE_NODE, "damages": 0, "version": name} for at, name in enumerate(releases, 1)}
        return [line.plain for line in view.ClusterView("demo", answers)._warnings()]

    assert warnings("0.2.0", "0.2.0", "0.2.0") == []
    assert warnings("0.2.0", "0.1.0", "0.2.0") == ["the nodes run different releases: n1 0.2.0, n2 0.1.0, n3 0.2.0"]


def node(committed: int, *, pid: int = 1, ran: int = 0, applied: int = 0) -> dict[str, Any]:
    durations = [0] * (len(BOUNDS_MS) + 1)
    durations[BOUNDS_MS.index(10)] = ran
    return {"committed": committed, "aborted": 0, "durations": durations, "pid": pid, "applied_index": applied}


def test_throughput_counts_each_decision_once() -> None:
    before = {"n1": node(100), "n2": node(90)}
    now = {"n1": node(300, ran=5), "n2": node(290, ran=15)}
    pace = throughput_between(before, now, 2.0)
    assert pace is not None
    assert pace.committed_per_s == 100
    assert pace.ms_p50 == 8.5
    assert pace.text() == "100 committed/s, 0 aborted/s, within 8 ms (p50), 10 ms (p99)"


def test_throughput_ignores_restarted_node() -> None:
    away = Unavailable("gone")
    assert throughput_between({}, {"n1": node(5)}, 1.0) is None
    assert throughput_between({"n1": node(900, pid=1), "n2": away}, {"n1": node(5, pid=2), "n2": node(7)}, 1.0) is None


def test_throughput_ignores_node_catching_up() -> None:
    before = {"n1": node(900, applied=900), "n2": node(0, applied=100)}
    pace = throughput_between(before, {"n1": node(920, applied=920), "n2": node(820, applied=920)}, 1.0)
    assert pace is not None
    assert pace.committed_per_s == 20
