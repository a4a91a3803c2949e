"""Doctor checks on synthetic input: clocks, nodes, disks, versions and database settings."""

import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from raftcoord import TxId, limits
from raftcoord.admin.doctor import branches, clocks, disks, nodes
from raftcoord.admin.doctor.branches import PreparedBranches
from raftcoord.admin.doctor.clocks import ClockOffset
from raftcoord.admin.doctor.disks import FsyncLatency
from raftcoord.admin.doctor.findings import DAMAGE, LEADER, REACHABLE, DoctorReport, Row, Severity
from raftcoord.admin.doctor.nodes import check_members
from raftcoord.api.answers import DamagePage, DamageRow
from raftcoord.config import Address, Config, NodeConfig
from raftcoord.databases import gid as gids
from raftcoord.databases.mariadb import checks as mariadb
from raftcoord.databases.protocols import Finding, PreparedBranchInfo, SqlError
from raftcoord.databases.registry import get_database
from raftcoord.databases.sqlite.file import has_wal_reset_bug
from raftcoord.errors import ConfigError, Unavailable
from raftcoord.processes.local_cluster import write_local_config
from raftcoord.storage.directory import file_system_type
from raftcoord.types import NodeName
from tests.admin.doctor.rows import having, lacking, run, troubles
from tests.support.statuses import IDLE_NODE

HOUR_MS = 3_600_000
POSTGRESQL_SETTINGS = {
    "version": 150020,
    "standby": False,
    "read_only": False,
    "allowed": 100,
    "connections": 100,
    "prepared": 3,
    "marks": True,
    "commits": "on",
    "user": "app",
    "has_standby": False,
    "alter_role": "ALTER ROLE app IN DATABASE shop",
}
MYSQL_SETTINGS = {
    "version": "8.0.36",
    "innodb_flush_log_at_trx_commit": "1",
    "innodb_flush_method": "fsync",
    "log_bin": "ON",
    "sync_binlog": "1",
    "binlog_format": "ROW",
    "read_only": "OFF",
}


# -- clocks -------------------------------------------------------------------------------------------------------


def judged(retention_ms: int = HOUR_MS, **ahead_ms: float) -> list[Row]:
    """Return the rows for ``ahead_ms`` of each node, with an uncertainty of 10 ms."""
    return clocks.check_clocks({name: ClockOffset(ahead, 10) for name, ahead in ahead_ms.items()}, retention_ms)


def of(rows: list[Row], subject: str) -> Row:
    (row,) = [row for row in rows if row.subject == subject]
    return row


def test_clock_uncertainty_is_half_the_round_trip() -> None:
    assert clocks.estimate_offset(1_000, 1_600, 200) == ClockOffset(500, 100)


def test_synchronized_clocks_are_ok() -> None:
    rows = judged(n1=0, n2=40, n3=-30)
    assert not troubles(rows)
    assert len(rows) == 4


@pytest.mark.parametrize(
    ("apart_ms", "verdict"),
    [
        (clocks.SKEW_WARNING_MS + 20, Severity.OK),
        (clocks.SKEW_WARNING_MS + 21, Severity.WARNING),
        (limits.ClockBounds.spread_ms_max + 20, Severity.WARNING),
        (limits.ClockBounds.spread_ms_max + 21, Severity.ERROR),
    ],
)
@pytest.mark.parametrize("sign", [1, -1])
def test_skewed_node_clock_is_reported(apart_ms: int, verdict: Severity, sign: int) -> None:
    rows = judged(n1=0, n2=sign * apart_ms, n3=0)
    row = of(rows, "node n2")
    assert row.verdict is verdict
    assert bool(row.fix) is (verdict is not Severity.OK)
    assert of(rows, "node n1").verdict is of(rows, clocks.THIS_MACHINE).verdict is Severity.OK


@pytest.mark.parametrize(
    ("ahead_ms", "verdict"),
    [
        (clocks.SKEW_WARNING_MS + 11, Severity.WARNING),
        (limits.ClockBounds.future_ms_max + 10, Severity.WARNING),
        (limits.ClockBounds.future_ms_max + 11, Severity.ERROR),
        (-limits.ClockBounds.future_ms_max - 11, Severity.WARNING),
        (-HOUR_MS - 11, Severity.ERROR),
    ],
)
def test_local_clock_is_reported_as_skewed_if_node_clocks_agree(ahead_ms: int, verdict: Severity) -> None:
    rows = judged(n1=-ahead_ms, n2=-ahead_ms, n3=-ahead_ms)
    assert of(rows, clocks.THIS_MACHINE).verdict is verdict
    assert all(row.verdict is Severity.OK for row in rows if row.subject != clocks.THIS_MACHINE)


def test_clock_check_is_skipped_without_responses() -> None:
    assert judged() == []


# -- the horizon --------------------------------------------------------------------------------------------------

NOW_MS = 1_700_000_000_000


def of_horizon(ahead_ms: int, retentions: tuple[int, ...] = (HOUR_MS, HOUR_MS, HOUR_MS), **clock: float) -> list[Row]:
    """Check a horizon at the given offset from local time. ``clock`` holds the nodes' clock offsets."""
    names = [f"n{number}" for number in range(1, len(retentions) + 1)]
    answering = {
        name: {"horizon_ms": NOW_MS + ahead_ms, "retention_ms": kept, "lost_until_ms": 0}
        for name, kept in zip(names, retentions, strict=True)
    }
    times = {name: ClockOffset(clock.get(name, 0), 10) for name in names}
    return clocks.check_horizon(answering, times, NOW_MS, HOUR_MS)


@pytest.mark.parametrize(
    ("ahead_ms", "verdict"),
    [
        (48 * HOUR_MS, Severity.ERROR),
        (11, Severity.ERROR),
        (10, Severity.WARNING),
        (-HOUR_MS + limits.ClockBounds.spread_ms_max + 11, Severity.WARNING),
        (-HOUR_MS + limits.ClockBounds.spread_ms_max + 10, Severity.OK),
        (-HOUR_MS, Severity.OK),
        (-HOUR_MS - 600_000, Severity.OK),
        (-48 * HOUR_MS, Severity.WARNING),
        (-NOW_MS, Severity.OK),
    ],
)
def test_horizon_is_checked_against_clock_and_retention(ahead_ms: int, verdict: Severity) -> None:
    (row,) = of_horizon(ahead_ms)
    assert row.verdict is verdict
    assert bool(row.fix) is (verdict is not Severity.OK)


@pytest.mark.parametrize("ahead_ms", [-1000, -HOUR_MS])
def test_retention_is_reported_as_counted_from_creation(ahead_ms: int) -> None:
    (row,) = of_horizon(ahead_ms)
    assert "that were created" in str(row)


def test_horizon_that_waits_after_a_recovery_is_not_reported() -> None:
    status = {"horizon_ms": NOW_MS - 48 * HOUR_MS, "retention_ms": HOUR_MS, "lost_until_ms": NOW_MS - HOUR_MS // 2}
    (row,) = clocks.check_horizon({"n1": status}, {"n1": ClockOffset(0, 10)}, NOW_MS, HOUR_MS)
    assert row.verdict is Severity.OK


def test_future_horizon_is_detected_despite_skew() -> None:
    assert of_horizon(24 * HOUR_MS, n1=48 * HOUR_MS)[-1].verdict is Severity.ERROR
    assert "raftcoord horizon lower" in of_horizon(24 * HOUR_MS)[-1].fix


def test_doctor_advises_waiting_if_horizon_was_recently_lowered() -> None:
    lowest_ms = limits.ClockBounds.future_ms_max + limits.ClockBounds.spread_ms_max
    assert of_horizon(lowest_ms)[-1].fix.startswith("wait until")
    assert "raftcoord horizon lower" in of_horizon(lowest_ms + 60_000)[-1].fix
    assert "(see raftcoord audit-log), wait" in of_horizon(lowest_ms + 60_000)[-1].fix
    assert "20.0 s ahead" in of_horizon(20_000)[-1].what


def test_different_retentions_are_reported() -> None:
    rows = of_horizon(-HOUR_MS, retentions=(HOUR_MS, HOUR_MS, 2 * HOUR_MS))
    row = of(rows, "node n3")
    assert (row.verdict, row.check) == (Severity.WARNING, clocks.RETENTION)
    assert "2.0 h" in row.what
    assert not troubles([each for each in rows if each.subject != "node n3"])


# -- nodes --------------------------------------------------------------------------------------------------------


def told(role: str = "follower", applied: int = 10, **more: Any) -> dict[str, Any]:
    about = {"peers": {}, "commit_index": 10, "cluster": "aa", **more}
    return {**IDLE_NODE, "role": role, "term": 3, "applied_index": applied, "uptime_s": 60.0, **about}


def link(*, up: bool = True, awaited: bool = False, refused: str = "", why: str = "") -> dict[str, Any]:
    return {"up": up, "awaited": awaited, "refused": refused, "why": why}


def test_healthy_cluster_is_ok() -> None:
    rows = nodes.check_statuses({"n1": told("leader"), "n2": told(), "n3": told()})
    assert not troubles(rows)
    assert having(rows, "n1 is the leader").check == LEADER


def test_unreachable_node_error_suggests_start() -> None:
    rows = nodes.check_statuses({"n1": told("leader"), "n2": told(), "n3": Unavailable("refused")})
    row = having(rows, "node n3", REACHABLE)
    assert row.verdict is Severity.ERROR
    assert "raftcoord node start n3" in row.fix
    assert troubles(rows) == [row]


def test_removed_node_advice_is_to_edit_config() -> None:
    members = [{"name": name, "voter": True} for name in ("n1", "n2", "n3")]
    leader = told("leader", epoch=7, members=members)
    rows = nodes.check_statuses({"n1": leader, "n2": told(), "n3": told(), "n4": Unavailable("refused")})
    (row,) = troubles(rows)
    assert "remove it from cluster.yaml" in row.fix


def test_no_leader_error_reports_quorum_size() -> None:
    rows = nodes.check_statuses({"n1": told("candidate"), "n2": Unavailable("gone"), "n3": Unavailable("gone")})
    row = having(rows, LEADER, "1 of 3 nodes are reachable, but 2 are needed")
    assert row.verdict is Severity.ERROR
    assert DoctorReport(rows).has_errors(LEADER)


@pytest.mark.parametrize(
    ("behind", "verdict"), [(nodes.LAG_WARNING_ENTRIES, None), (nodes.LAG_WARNING_ENTRIES + 1, "warning")]
)
def test_lagging_node_is_reported(behind: int, verdict: str | None) -> None:
    at = {"n1": told("leader", commit_index=50_000, applied=50_000), "n2": told(applied=50_000 - behind), "n3": told()}
    at["n3"]["applied_index"] = 50_000
    found = [row.verdict.name.lower() for row in troubles(nodes.check_statuses(at)) if row.subject == "node n2"]
    assert found == ([verdict] if verdict else [])


@pytest.mark.parametrize(("is_voter", "advice"), [(True, "replace this node's data"), (False, "keep the data")])
def test_damaged_ledger_is_reported(is_voter: bool, advice: str) -> None:
    damaged = told("leader", peers={"n2": link() | {"voter": is_voter}}) | {"ledger_corrupt": True}
    row = having(nodes.check_statuses({"n1": damaged, "n2": told()}), "node n1", "node.db")
    assert row.verdict is Severity.ERROR
    assert advice in row.fix


def test_hanging_disk_is_reported() -> None:
    answers = {"n1": told("leader"), "n2": told() | {"disk_hang_s": 65.0}}
    assert having(nodes.check_statuses(answers), "node n2", "disk", "65 s").verdict is Severity.ERROR
    assert "start the unreachable" not in str(nodes.check_statuses(dict.fromkeys(answers, answers["n2"])))


def test_slow_disks_and_repeated_elections_are_reported() -> None:
    slow = told() | {"leader": None, "sync_s": 2.04, "recent_elections": 3}
    rows = nodes.check_statuses({"n1": slow, "n2": slow, "n3": slow | {"sync_s": 0.02}})
    assert "election_ms" in having(rows, "node n2", "disk", "2.0 s").fix
    assert "election_ms" in having(rows, "3 elections").fix
    assert "election_ms" in having(rows, "3 of 3", "have not elected one").fix
    assert not [row for row in rows if row[:2] == ("node n3", "disk")]


def test_one_slow_disk_is_no_reason_to_raise_the_election_timeout() -> None:
    """A longer timeout would keep a slow leader."""
    rows = nodes.check_statuses({"n1": told("leader") | {"sync_s": 2.0}, "n2": told(), "n3": told()})
    assert "election_ms" not in having(rows, "node n1", "disk", "2.0 s").fix


def test_elections_of_a_rolling_restart_are_not_reported() -> None:
    rows = nodes.check_statuses({"n1": told("leader") | {"recent_elections": 6}, "n2": told()})
    assert not [row for row in rows if row.check == "elections"]


def test_unreachable_leader_is_not_called_missing() -> None:
    follower = told() | {"leader": "n1"}
    rows = nodes.check_statuses({"n1": Unavailable("no answer"), "n2": follower, "n3": follower})
    assert having(rows, "follow n1").verdict is Severity.ERROR
    assert "no transaction can be decided" not in str(rows)


def test_hanging_followers_are_no_evidence_of_a_leader() -> None:
    follower = told() | {"leader": "n1", "disk_hang_s": 65.0}
    rows = nodes.check_statuses({"n1": Unavailable("no answer"), "n2": follower, "n3": follower})
    assert having(rows, "there is no leader", "hang: n2, n3").verdict is Severity.ERROR


def test_waiting_node_lists_peers_to_start() -> None:
    waiting = told("waiting", peers={"n1": link(up=False, awaited=True), "n2": link()})
    row = having(nodes.check_statuses({"n1": Unavailable("x"), "n2": told(), "n3": waiting}), "node n3", "takes part")
    assert (row.verdict, row.fix) == (Severity.ERROR, "start n1")


def test_wiped_node_advice_is_node_replace() -> None:
    waiting = told("waiting", peers={"n1": link(awaited=True), "n2": link(awaited=True)})
    at = {
        "n1": told("leader", peers={"n3": link(up=False, refused="00ff", why="wiped")}),
        "n2": told(),
        "n3": waiting,
    }
    row = having(nodes.check_statuses(at), "node n3", "takes part")
    assert row.verdict is Severity.ERROR
    assert row.fix.endswith("raftcoord node replace n3")


def test_missing_peer_link_is_reported() -> None:
    at = {"n1": told("leader", peers={"n2": link(up=False, why="refused")}), "n2": told(), "n3": told()}
    row = having(nodes.check_statuses(at), "node n1", "the node is not connected to n2: refused")
    assert row.verdict is Severity.WARNING
    assert "firewall" in row.fix


def test_refused_link_does_not_suggest_firewall() -> None:
    why = "node n2 was wiped or replaced"
    at = {
        "n1": told("leader", peers={"n2": link(up=False, refused="00ff", why=why)}),
        "n2": told(peers={"n1": link(up=False, why=why)}),
    }
    for row in (
        having(nodes.check_statuses(at), "the node is not connected to n2: node n2 was"),
        having(nodes.check_statuses(at), "the node is not connected to n1: node n2 was"),
    ):
        assert "firewall" not in row.fix
        assert row.fix.startswith("follow the advice in the message")


def test_foreign_cluster_address_is_reported() -> None:
    rows = nodes.check_statuses({"n1": told("leader"), "n2": ConfigError("it is a node of cluster 'shop'")})
    assert having(rows, "node n2", REACHABLE).fix.startswith("correct the addresses of n2")


def test_partly_connected_participant_is_reported() -> None:
    at = {"n1": told("leader", participants=["bank-a", "bank-b"]), "n2": told(participants=["bank-b"])}
    row = having(nodes.check_statuses(at), "node n2", "not to this one: bank-a;")
    assert row.verdict is Severity.WARNING
    assert "restart" in row.fix
    assert troubles(nodes.check_statuses(at)) == [row]
    for about in (
        {"uptime_s": nodes.STARTUP_GRACE_S - 0.1},
        {"role": "removed"},
        {"participants": ["bank-a", "bank-b"]},
    ):
        assert not troubles(nodes.check_statuses({**at, "n2": {**at["n2"], **about}}))


def test_upgrade_is_suggested_if_all_nodes_support_it() -> None:
    new = told("leader", cluster_version=3, newest_version=4)
    row = having(nodes.check_statuses({"n1": new}), "every node can read version 4, but the cluster uses version 3")
    assert (row.verdict, "raftcoord upgrade" in row.fix) == (Severity.NOTE, True)
    lacking(nodes.check_statuses({"n1": new, "n2": told("follower")}), "every node reads")
    lacking(nodes.check_statuses({"n1": told("leader", cluster_version=4, newest_version=4)}), "every node reads")


def test_gains_of_upgrade_are_named() -> None:
    def check(version: int, newest: int) -> Any:
        return nodes.check_statuses({"n1": told("leader", cluster_version=version, newest_version=newest)})

    assert having(check(6, 7), "survive a node's stop", "the same lock").verdict is Severity.NOTE
    lacking(check(5, 6), "After the upgrade")
    lacking(check(7, 7), "After the upgrade")


def test_release_mismatch_is_reported() -> None:
    row = having(nodes.check_statuses({"n1": told("leader", version="0.0.1")}), "release 0.0.1, but this command is")
    assert row.verdict is Severity.WARNING


def test_unacknowledged_damage_is_error() -> None:
    txid = TxId.new()
    pending, seen = DamageRow(txid, "bank", "rolled back by hand", 1, ""), DamageRow(txid, "other", "seen", 1, "ann")
    rows = branches.check_damages(DamagePage([pending, seen], 3, 4))
    row = having(rows, DAMAGE, "rolled back by hand")
    assert row.verdict is Severity.ERROR
    assert f"raftcoord txn acknowledge {txid} bank --as NAME" in row.fix
    assert having(rows, "2 more damaged").verdict is Severity.ERROR
    lacking(rows, "other")


def test_acknowledged_damage_is_ok_and_failed_check_warns() -> None:
    assert having(branches.check_damages(DamagePage([], 0, 4)), "4 acknowledged").verdict is Severity.OK
    row = having(branches.check_damages(Unavailable("nobody")), "cannot check for damaged branches")
    assert row.verdict is Severity.WARNING
    assert not DoctorReport([row]).has_errors(DAMAGE)


# -- directories --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "verdict"),
    [
        ("ext4", Severity.OK),
        ("tmpfs", Severity.ERROR),
        ("nfs4", Severity.WARNING),
        ("overlay", Severity.WARNING),
        ("", Severity.NOTE),
    ],
)
def test_severity_depends_on_file_system_type(kind: str, verdict: Severity) -> None:
    row = disks.check_file_system("node n1", Path("/data"), kind)
    assert row.verdict is verdict
    assert bool(row.fix) is (verdict > Severity.NOTE)


@pytest.mark.parametrize(
    ("free", "verdict"),
    [
        (disks.FREE_BYTES_WARNING, Severity.OK),
        (disks.FREE_BYTES_WARNING - 1, Severity.WARNING),
        (disks.FREE_BYTES_ERROR, Severity.WARNING),
        (disks.FREE_BYTES_ERROR - 1, Severity.ERROR),
    ],
)
def test_severity_depends_on_free_disk_space(free: int, verdict: Severity) -> None:
    assert disks.check_free_space("node n1", free).verdict is verdict


@pytest.mark.parametrize(
    ("median_s", "part", "verdict"),
    [
        (disks.FSYNC_PLAUSIBLE_S_MIN * 0.99, "this is too fast for a real disk", Severity.WARNING),
        (disks.FSYNC_PLAUSIBLE_S_MIN, "raftcoord cannot check whether the disk", Severity.OK),
        (disks.FSYNC_WARNING_S, "raftcoord cannot check whether the disk", Severity.OK),
        (disks.FSYNC_WARNING_S * 1.01, "each decision waits", Severity.WARNING),
    ],
)
def test_implausibly_fast_fdatasync_is_warning(median_s: float, part: str, verdict: Severity) -> None:
    row = disks.check_fsync_latency("node n1", FsyncLatency(median_s, 0.1, 50))
    assert row.verdict is verdict
    assert part in row.what
    assert f"median {median_s * 1000:.3f} ms" in row.what or f"median {median_s * 1000:.1f} ms" in row.what


def test_fsync_probe_is_bounded_and_leaves_no_file(tmp_path: Path) -> None:
    ticks = iter(range(1000))
    found = disks.measure_fsync(tmp_path, clock=lambda: next(ticks) * disks.PROBE_S_MAX)
    assert found.times == 1
    assert 1 <= disks.measure_fsync(tmp_path).times <= disks.PROBE_COUNT
    assert list(tmp_path.iterdir()) == []


def test_checking_directory_leaves_no_file(tmp_path: Path) -> None:
    rows = disks.check_directory("node n1", tmp_path)
    assert {row.check for row in rows} == {"directory", "file system", "room", "fsync"}
    assert {row.check for row in disks.check_directory("node n1", tmp_path, measure=False)} == {
        "directory",
        "file system",
        "room",
    }
    assert list(tmp_path.iterdir()) == []


def test_missing_directory_is_error(tmp_path: Path) -> None:
    assert having(disks.check_directory("node n1", tmp_path / "gone"), "does not exist").verdict is Severity.ERROR


def test_unwritable_directory_is_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "access", lambda *_: False)
    rows = disks.check_directory("node n1", tmp_path)
    assert having(rows, "cannot be written").verdict is Severity.WARNING
    lacking(rows, "fdatasync of")


def test_full_disk_is_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(_: Path) -> FsyncLatency:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(disks, "measure_fsync", full)
    row = having(disks.check_directory("node n1", tmp_path), "No space left")
    assert (row.verdict, row.fix) == (Severity.ERROR, "free up disk space")


def test_longest_matching_mount_point_is_used(tmp_path: Path) -> None:
    inside = tmp_path / "with blank" / "data"
    inside.mkdir(parents=True)
    mounts = tmp_path / "mountinfo"
    mounts.write_text(
        "1 0 0:1 / / rw - ext4 /dev/x rw\n"
        f"2 1 0:2 / {str(inside.parent).replace(' ', chr(92) + '040')} rw shared:1 - nfs4 host:/ rw\n"
        f"3 1 0:3 / {tmp_path}/with rw - tmpfs none rw\n",
        encoding="utf-8",
    )
    assert file_system_type(inside, mounts) == "nfs4"
    assert file_system_type(tmp_path, mounts) == "ext4"
    assert file_system_type(inside, tmp_path / "none") == ""


@pytest.mark.skipif(sys.platform != "linux", reason="there is no /proc")
def test_tmpfs_is_detected_by_fsync_latency() -> None:
    memory = Path("/dev/shm")
    if file_system_type(memory) != "tmpfs":
        pytest.skip("there is no tmpfs here")
    rows = disks.check_directory("node n1", memory)
    assert having(rows, "file system", "in memory").verdict is Severity.ERROR


@pytest.mark.skipif(sys.platform != "linux", reason="there is no /proc")
def test_library_that_disables_fsync_is_detected(tmp_path: Path) -> None:
    library = tmp_path / "libeatmydata.so"
    library.write_bytes(bytes(4096))
    program = (
        f"import mmap; f = open({str(library)!r}, 'rb'); m = mmap.mmap(f.fileno(), 0, prot=mmap.PROT_READ); "
        "print(flush=True); input()"
    )
    child = subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    try:
        assert child.stdout is not None
        child.stdout.readline()
        (row,) = disks.check_fsync_enabled("node n1", child.pid)
        assert row.verdict is Severity.ERROR
        assert "LD_PRELOAD" in row.fix
        assert disks.check_fsync_enabled("node n1", os.getpid()) == []
    finally:
        child.kill()
        child.communicate()
    assert disks.check_fsync_enabled("node n1", child.pid) == []


def test_fsync_is_measured_once_per_local_device(tmp_path: Path) -> None:
    config = write_local_config(tmp_path)
    for name in ("n1", "n2"):
        config.node(name).data_dir.mkdir(parents=True)
    rows = disks.check_local_nodes(config)
    assert [row.subject for row in rows if row.check == "fsync"] == ["node n1"]
    assert having(rows, "node n2", "is writable")
    assert having(rows, "node n3").verdict is Severity.NOTE


def test_inaccessible_directory_is_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = write_local_config(tmp_path)

    def denied(_: Path) -> bool:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(Path, "exists", denied)
    rows = disks.check_local_nodes(config)
    assert {row.subject for row in rows} == {"node n1", "node n2", "node n3"}
    assert all(row.verdict is Severity.WARNING and "Permission denied" in row.what for row in rows)


def test_missing_resolver_is_warning(tmp_path: Path) -> None:
    config = write_local_config(tmp_path)
    assert nodes.check_resolver(config) == []
    assert config.path is not None
    with config.path.open("a") as file:
        file.write("resources: [{name: audit, url: 'sqlite:///a.db'}]\n")
    (row,) = nodes.check_resolver(Config.load(config.path))
    assert row.verdict is Severity.WARNING
    assert "raftcoord resolver run" in row.fix


# -- databases that are not here ----------------------------------------------------------------------------------


def postgresql(**changed: Any) -> list[Finding]:
    are_off = (not changed.pop("fsync", True), not changed.pop("pages", True))
    settings = {**POSTGRESQL_SETTINGS, **changed}
    replies: Mapping[str, Any] = {
        "full_page_writes": [are_off],
        "server_version_num": [tuple(settings.values())],
        "has_schema_privilege": [(True,) * 4],
    }
    return run(get_database("postgresql").checks.check(), dict(replies))


UNSUPPORTED = "is not supported"


def mysql(more: dict[str, list[tuple[Any, ...]] | SqlError] | None = None, **changed: str) -> list[Finding]:
    settings = {**MYSQL_SETTINGS, **changed}
    replies: dict[str, list[tuple[Any, ...]] | SqlError] = {
        "Slaves_running": [],
        **(more or {}),
        "SHOW GLOBAL VARIABLES": list(settings.items()),
        "SELECT ENGINE": [("InnoDB",)],
        "CURRENT_USER": [("app@%", "shop")],
    }
    return [each for each in run(get_database("mariadb").checks.check(), replies) if UNSUPPORTED not in each.what]


@pytest.mark.parametrize(
    ("version", "log_bin"), [("8.0.36", "ON"), ("8.4.0", "OFF"), ("9.7.4", "ON"), ("5.7.44", "OFF")]
)
def test_only_mysql_from_9_7_is_reported_as_unsupported(version: str, log_bin: str) -> None:
    found = mariadb._check_version(version, log_bin == "ON")
    assert [each.fatal for each in found if UNSUPPORTED in each.what] == ([False] if version == "9.7.4" else [])
    for tried in ("10.11.19-MariaDB", "11.4.2-MariaDB-log"):
        assert not [each for each in mariadb._check_version(tried, True) if UNSUPPORTED in each.what]


def test_good_settings_have_no_findings() -> None:
    assert postgresql() == []
    assert postgresql(commits="local") == []
    assert mysql() == []
    assert mysql(version="10.11.6-MariaDB", log_bin="OFF") == []


@pytest.mark.parametrize(
    ("changed", "part", "fatal"),
    [
        ({"allowed": 0}, "max_prepared_transactions is 0", True),
        ({"allowed": 99}, "max_prepared_transactions is 99, below max_connections (100); 3 are in use", False),
        ({"standby": True}, "standby", True),
        ({"read_only": True}, "default_transaction_read_only", True),
        ({"marks": False}, "raftcoord.marks", True),
        ({"fsync": False}, "fsync is off", False),
        ({"pages": False}, "full_page_writes is off", False),
        ({"commits": "off"}, "synchronous_commit is off: a crash", False),
        ({"commits": "local", "has_standby": True}, "synchronous_commit is local: a failover", False),
        ({"version": 110022}, "server 11.22 is older", True),
        ({"version": 150003}, "server 15.3", False),
        ({"version": 140012}, "after a savepoint", False),
        ({"version": 170000}, "leave a file behind", False),
        ({"version": 180006}, "restore a rolled-back transaction as prepared", False),
    ],
)
def test_unsafe_postgresql_settings_are_reported(changed: dict[str, Any], part: str, fatal: bool) -> None:
    (finding,) = postgresql(**changed)
    assert part in finding.what
    assert finding.fatal is fatal
    assert finding.fix


@pytest.mark.parametrize("allowed", [0, 99])
def test_max_prepared_transactions_advice_covers_standbys_and_patroni(allowed: int) -> None:
    """A standby that allows fewer prepared transactions than its primary stops, and shuts down at the next failover."""
    (finding,) = postgresql(allowed=allowed)
    assert finding.fix.index("every standby") < finding.fix.index("then on the primary")
    assert "patronictl edit-config" in finding.fix


@pytest.mark.parametrize("version", [120021, 130017, 140014, 150020, 160016, 170012, 180007, 190000])
def test_patched_postgresql_has_no_findings(version: int) -> None:
    assert postgresql(version=version) == []


@pytest.mark.parametrize(("version", "fixed"), [(140008, "14.14"), (150019, "15.20"), (160003, "16.16")])
def test_old_postgresql_advice_names_fixed_version(version: int, fixed: str) -> None:
    (finding,) = postgresql(version=version)
    assert finding.fix == f"update the server to {fixed} or later"


@pytest.mark.parametrize(
    ("changed", "part", "fatal"),
    [
        ({"version": "5.6.51"}, "loses prepared XA transactions", True),
        ({"version": "5.7.6"}, "loses prepared XA transactions", True),
        ({"version": "5.7.44"}, "WL#9335", True),
        ({"version": "8.0.29"}, "WL#11300", False),
        ({"version": "10.4.34-MariaDB"}, "loses prepared XA transactions", True),
        ({"version": "10.11.6-MariaDB"}, "MDEV-21469", False),
        ({"wsrep_on": "ON"}, "Galera", True),
        ({"read_only": "ON"}, "read_only", True),
        ({"binlog_storage_engine": "innodb"}, "does not replicate prepared branches", False),
        ({"legacy_xa_rollback_at_disconnect": "ON"}, "rolled back when its program disconnects", True),
        ({"innodb_flush_log_at_trx_commit": "0"}, "innodb_flush_log_at_trx_commit is 0", False),
        ({"innodb_flush_method": "nosync"}, "nosync", False),
        ({"sync_binlog": "0"}, "sync_binlog is 0", False),
        ({"binlog_format": "STATEMENT"}, "binlog_format is STATEMENT", False),
    ],
)
def test_unsafe_mysql_and_mariadb_settings_are_reported(changed: dict[str, str], part: str, fatal: bool) -> None:
    (finding,) = mysql(**changed)
    assert part in finding.what
    assert finding.fatal is fatal
    assert finding.fix


def test_flush_setting_3_is_durable_but_does_not_sync_the_binary_log() -> None:
    flush_3 = {"version": "10.11.6-MariaDB", "innodb_flush_log_at_trx_commit": "3"}
    assert mysql(None, **flush_3, log_bin="OFF") == []
    assert any("sync_binlog is 0" in each.what for each in mysql(None, **flush_3, sync_binlog="0"))


@pytest.mark.parametrize(
    "changed",
    [
        {"version": "10.11.6-MariaDB"},
        {"wsrep_on": "ON"},
        {"binlog_format": "STATEMENT"},
        {"binlog_storage_engine": "innodb", "sync_binlog": "0"},
        {"log_bin": "OFF", "sync_binlog": "0"},
    ],
)
def test_durability_check_omits_settings_that_lose_no_ordinary_commit(changed: dict[str, str]) -> None:
    settings = list({**MYSQL_SETTINGS, **changed}.items())
    assert run(mariadb.MariaDbChecks().check_durability(), {"SHOW GLOBAL VARIABLES": settings}) == []


def test_advice_protects_replicas_and_former_primaries() -> None:
    (read_only,), (engine,) = mysql(read_only="ON"), mysql(binlog_storage_engine="innodb")
    (filters,) = mysql({"STATUS": [("bin.01", 1, "shop", "")]})
    assert mysql(innodb_read_only="ON") == [read_only]
    assert "former primary" in read_only.fix
    assert "SET GLOBAL" not in read_only.fix
    for finding in (engine, filters):
        assert finding.fix.index("replica") < finding.fix.index("remove")


def test_writable_replica_is_detected() -> None:
    (finding,) = mysql({"Slaves_running": [("Slaves_running", "1")]})
    assert finding.fatal
    assert "replica" in finding.what


@pytest.mark.parametrize(
    ("version", "is_bad"),
    [
        ("3.40.1", True),
        ("3.44.6", False),
        ("3.45.0", True),
        ("3.50.7", False),
        ("3.51.2", True),
        ("3.51.3", False),
        ("3.52.0", False),
    ],
)
def test_sqlite_wal_reset_bug_is_detected_by_version(version: str, is_bad: bool) -> None:
    assert has_wal_reset_bug(version) is is_bad


@pytest.mark.parametrize("name", ["SHOW MASTER STATUS", "SHOW BINARY LOG STATUS"])
def test_binlog_filters_are_detected(name: str) -> None:
    replies: dict[str, list[tuple[Any, ...]] | SqlError] = {
        "STATUS": SqlError("1064", "syntax"),
        name: [("bin.01", 1, "shop", "")],
    }
    ordered = {name: replies[name], **replies}
    (finding,) = mysql(ordered)
    assert "filters" in finding.what
    assert mysql({"STATUS": [("bin.01", 1, "", "")]}) == []
    assert mysql({"STATUS": SqlError("1227", "denied")}) == []
    assert mysql(ordered, log_bin="OFF") == []


def test_missing_xa_recover_admin_is_fatal() -> None:
    (finding,) = mysql({"XA RECOVER": SqlError("1401", "XAER_RMERR: Fatal error occurred")})
    assert finding.fatal
    assert finding.fix == "GRANT XA_RECOVER_ADMIN ON *.* TO 'app'@'%'"


# -- what is prepared -----------------------------------------------------------------------------------------------


def test_orphan_list_is_truncated() -> None:
    number = branches.LISTED_BRANCHES_MAX + 5
    each = [PreparedBranchInfo(gids.make("a" * 16, TxId.new(), "bank"), 90.0, "db", True) for _ in range(number)]
    found = PreparedBranches([(one, 90.0) for one in each], [])
    rows = branches.check_prepared("bank", frozenset({"bank"}), found, "a" * 16, {})
    assert sum(row.check == "orphan" for row in rows) == branches.LISTED_BRANCHES_MAX + 1
    assert "5 more" in having(rows, "5 more").what
    assert len(branches.find_orphan_txids(found, "a" * 16)) == branches.LISTED_BRANCHES_MAX


@pytest.mark.parametrize(("age_s", "orphans"), [(branches.ORPHAN_S, 1), (branches.ORPHAN_S - 0.1, 0)])
def test_branch_becomes_orphan_at_age_threshold(age_s: float, orphans: int) -> None:
    each = PreparedBranchInfo(gids.make("a" * 16, TxId.new(), "bank"), age_s, "db", True)
    rows = branches.check_prepared("bank", frozenset({"bank"}), PreparedBranches([(each, age_s)], []), "a" * 16, {})
    assert sum(row.check == "orphan" for row in rows) == orphans
    assert any(row.verdict is Severity.OK for row in rows) == (not orphans)


def test_branch_is_reported_only_for_its_own_resource() -> None:
    each = PreparedBranchInfo(gids.make("a" * 16, TxId.new(), "other"), 90.0, "db", True)
    found = PreparedBranches([(each, 90.0)], [])
    assert not troubles(branches.check_prepared("bank", frozenset({"bank", "other"}), found, "a" * 16, {}))
    assert troubles(branches.check_prepared("other", frozenset({"bank", "other"}), found, "a" * 16, {}))


# -- the report ---------------------------------------------------------------------------------------------------


def test_report_groups_by_subject_worst_first() -> None:
    rows = [
        Row("a", "x", Severity.OK, ""),
        Row("b", "x", Severity.WARNING, ""),
        Row("a", "y", Severity.OK, ""),
        Row("b", "y", Severity.ERROR, ""),
    ]
    report = DoctorReport(rows)
    assert [(subject, [row.check for row in each]) for subject, each in report.by_subject().items()] == [
        ("b", ["y", "x"]),
        ("a", ["x", "y"]),
    ]
    assert report.count(Severity.OK) == 2
    assert report.has_errors()
    assert not report.has_errors(DAMAGE)


def test_files_readable_by_other_users_are_error_with_chmod_advice(tmp_path: Path) -> None:
    directory, log = tmp_path / "n1", tmp_path / "n1.log"
    directory.mkdir(mode=0o700)
    for path in (log, directory / "node.db"):
        path.write_text("")
        path.chmod(0o600)
    assert disks.check_permissions("node n1", directory, [log]).verdict is Severity.OK
    (directory / "node.db").chmod(0o640)
    log.chmod(0o604)
    row = disks.check_permissions("node n1", directory, [log, tmp_path / "n1.pid"])
    assert row.verdict is Severity.ERROR
    assert row.fix.startswith(f"chmod go-rwx {directory / 'node.db'} {log};")


def test_exposed_ports_without_tls_warn() -> None:
    ports = [
        NodeConfig(NodeName(f"n{n}"), Address("10.0.0.1", n), Address("127.0.0.1", n), Path(f"d/n{n}"))
        for n in (1, 2, 3)
    ]
    config = Config("demo", tuple(ports), allow_remote=True)
    rows = list(nodes.check_exposed_ports(config))
    assert [row.subject for row in rows] == ["node n1", "node n2", "node n3"]
    assert rows[0].verdict is Severity.WARNING
    assert rows[0].what.startswith("10.0.0.1:1 can be reached from other machines (allow_remote): without TLS")
    assert not any(row.what.count("127.0.0.1") for row in rows)


def said(*names: str, learner: str = "") -> dict[str, dict[str, Any]]:
    """Return the status that n1, the leader, reports."""
    members = [{"name": name, "voter": True} for name in names]
    return {"n1": {"epoch": 4, "members": members + ([{"name": learner, "voter": False}] if learner else [])}}


def test_members_matching_config_are_ok() -> None:
    (row,) = check_members(said("n1", "n2", "n3"), ("n3", "n1", "n2"), "n1")
    assert (row.verdict, row.what) == (Severity.OK, "epoch 4: n1, n2, n3")


def test_member_check_is_skipped_without_leader() -> None:
    assert list(check_members({}, ("n1",), None)) == []


@pytest.mark.parametrize(
    ("info", "file", "what", "way"),
    [
        (
            said("n1", "n2", "n3"),
            ("n1", "n2", "n3", "n4"),
            "cluster.yaml lists n4, which is not a member",
            "node add n4",
        ),
        (said("n1", "n2", "n3"), ("n1", "n2"), "n3 is a member, but is not listed in cluster.yaml", "node remove n3"),
        (said("n1", "n2", "n3", learner="n4"), ("n1", "n2", "n3", "n4"), "n4 is catching up", "node logs n4"),
        (
            said("n1", "n2", "n3", "n4"),
            ("n1", "n2", "n3", "n4"),
            "4 voters tolerate no more failures than 3",
            "odd number",
        ),
    ],
)
def test_member_mismatch_warns_with_advice(info: Any, file: tuple[str, ...], what: str, way: str) -> None:
    (row,) = check_members(info, file, "n1")
    assert row.verdict is Severity.WARNING
    assert what in row.what
    assert way in row.fix
