"""A backup is complete, or it is refused and nothing is changed."""

import dataclasses
import json
import os
import re
import shutil
import socket
import threading
import time
import zipfile
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from click.testing import CliRunner, Result

from raftcoord import limits
from raftcoord.admin.backup import archive, guard, recovery, scratch, survivors
from raftcoord.admin.backup.recovery import find_running_nodes
from raftcoord.config import Address, Config
from raftcoord.consensus.engine import REGULAR
from raftcoord.consensus.group import load_ledger
from raftcoord.core.commands import encode_command, encode_entry
from raftcoord.core.tables.cluster_id import SetClusterId
from raftcoord.core.tables.decisions import Decide
from raftcoord.core.tables.horizon import AdvanceHorizon
from raftcoord.core.tables.lost_range import RecordLostOutcome
from raftcoord.core.tables.members import make_initial_members
from raftcoord.core.tables.table import NO_CHANGES
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.errors import ConfigError, CorruptionError, RaftcoordError, StorageError
from raftcoord.limits import ClockBounds
from raftcoord.processes.local_cluster import write_local_config
from raftcoord.processes.ports import find_free_ports
from raftcoord.storage import files
from raftcoord.storage.directory import DirectoryLock
from raftcoord.storage.known_members import MemberRecord, save_record
from raftcoord.storage.node_db import Entry, NodeDb, Write
from raftcoord.types import NodeName, State, TxId, Verdict
from raftcoord_cli import backup as cli_backup
from raftcoord_cli.main import main
from tests.admin.backup.node_data import CLUSTER, T, made

NOW_MS = T.ms + 1_000


@pytest.fixture
def config(tmp_path: Path) -> Config:
    return write_local_config(tmp_path)


@pytest.fixture
def backup(config: Config, tmp_path: Path) -> Path:
    file = tmp_path / "ledger.backup"
    archive.write(made(config, "n1", entries=5), file)
    return file


def manifest_of(file: Path) -> dict[str, Any]:
    with zipfile.ZipFile(file) as packed:
        value: dict[str, Any] = json.loads(packed.read("backup.json"))
    return value


def rewritten(file: Path, **changed: Any) -> None:
    """Replace the backup's manifest."""
    manifest = manifest_of(file) | changed
    with zipfile.ZipFile(file) as packed:
        ledger = packed.read("ledger.db")
    with zipfile.ZipFile(file, "w") as packed:
        packed.writestr("backup.json", json.dumps(manifest))
        packed.writestr("ledger.db", ledger)


def test_backup_has_manifest_and_private_mode(backup: Path) -> None:
    with archive.open_backup(backup) as (manifest, copy):
        assert (manifest.cluster_name, manifest.cluster, manifest.node) == ("demo", CLUSTER, "n1")
        assert (manifest.index, manifest.term) == (6, 1)
        assert copy.stat().st_size == manifest.bytes
    assert not copy.exists()
    assert backup.stat().st_mode & 0o077 == 0


def test_backup_never_overwrites_or_leaves_partial_file(config: Config, backup: Path) -> None:
    before = backup.read_bytes()
    with pytest.raises(ConfigError, match="never overwrites"):
        archive.write(config.node("n1").data_dir, backup)
    assert backup.read_bytes() == before
    with pytest.raises(ConfigError, match="no node data"):
        archive.write(config.node("n2").data_dir, backup.with_name("other"))
    with pytest.raises(ConfigError, match="has not been created yet"):
        archive.write(made(config, "n2", entries=1, cluster=""), backup.with_name("other"))
    with pytest.raises(RaftcoordError, match="cannot be written"):
        archive.write(config.node("n1").data_dir, backup.parent / "missing" / "other")
    assert sorted(path.name for path in backup.parent.iterdir()) == [
        ".cluster.yaml.started",
        "cluster.yaml",
        "data",
        "ledger.backup",
    ]


def backed_up(config: Config, file: Path, *arguments: str) -> Result:
    return CliRunner().invoke(main, ["backup", str(file), "-o", "json", "-c", str(config.path), *arguments])


def test_backup_copies_most_recent_ledger(config: Config, tmp_path: Path) -> None:
    """The first node of cluster.yaml was stopped long ago, so its ledger lacks later decisions."""
    stopped = made(config, "n1", entries=3)
    made(config, "n2", entries=6)
    with closing(NodeDb.open(config.node("n2").data_dir, cluster_name="demo", node="n2")) as db:
        ledger = load_ledger(db.load())
        ledger.apply(Decide(TxId.new(NOW_MS), Verdict.COMMIT, (), "", "", NOW_MS), 1, 8)
        db.write(Write(None, [Entry(b"\x01", 8, 1)], None, ledger.take_changes(), (8, 1), None))  # it is in node.db-wal
        done = backed_up(config, tmp_path / "newest")
        said = json.loads(done.stdout)
        assert (said["node"], said["index"], said["node_runs"], done.stderr) == ("n2", 8, True, "")
        done = backed_up(config, tmp_path / "oldest", "--node", "n1")
        said = json.loads(done.stdout)
        assert (said["node"], said["index"], said["node_runs"]) == ("n1", 4, False)
        assert "node n1 is not running" in done.stderr
        (stopped / "node.db").write_bytes(b"x" * 5000)
        done = backed_up(config, tmp_path / "another")
        assert (json.loads(done.stdout)["node"], "left out" in done.stderr) == ("n2", True)


def test_backup_newest_decision_time_ignores_decisions_after_copy(
    config: Config, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Copying a large ledger takes minutes. A later time in the backup would make a recovery miss lost decisions."""
    made(config, "n1", entries=1)
    make = archive.write

    def while_one_is_decided(directory: Path, target: Path, **options: Any) -> tuple[archive.Manifest, int]:
        result = make(directory, target, **options)
        with closing(NodeDb.open(directory, cluster_name="demo", node="n1")) as db:
            ledger = load_ledger(db.load())
            ledger.apply(Decide(TxId.new(NOW_MS), Verdict.COMMIT, (), "", "", NOW_MS), 1, 3)
            db.write(Write(None, [Entry(b"\x01", 3, 1)], None, ledger.take_changes(), (3, 1), None))
        return result

    monkeypatch.setattr(archive, "write", while_one_is_decided)
    said = json.loads(backed_up(config, tmp_path / "new").stdout)
    assert (said["index"], said["newest_decision_ms"]) == (2, 0)


def test_backup_does_not_fill_node_disk(config: Config, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A full disk would stop the node."""
    directory = made(config, "n1", entries=5)
    usage = shutil.disk_usage(tmp_path)
    free = 4 * (directory / "node.db").stat().st_size  # half of it is enough on a small disk
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=free - 1))
    with pytest.raises(StorageError, match="a backup needs"):
        archive.write(directory, tmp_path / "ledger.backup")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=free))
    archive.write(directory, tmp_path / "ledger.backup")


@pytest.mark.parametrize("command", ["backup", "recover"])
def test_stale_scratch_directories_are_deleted(config: Config, tmp_path: Path, command: str) -> None:
    """`timeout 60 raftcoord backup` each night would fill the disk. Files of a running command stay."""
    identity = files.read_owner(made(config, "n1", entries=4)).uuid.hex()
    place, own = (tmp_path, f"backup-{identity}") if command == "backup" else (config.data_dir, command)
    left, used = (place / f".raftcoord-{own}-{name}" for name in ("left", "used"))
    for directory in (left, used):
        directory.mkdir()
        (directory / "ledger.db").write_bytes(b"x" * 1000)
    lock = DirectoryLock(used)
    arguments = [str(tmp_path / "new")] if command == "backup" else ["-y"]
    done = CliRunner().invoke(main, [command, *arguments, "-c", str(config.path)])
    lock.release()
    assert done.exit_code == 0, done.output
    assert list(place.glob(".raftcoord-*")) == [used]


def test_backup_keeps_other_machines_scratch_files(
    config: Config, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All nodes make their backups at the same hour. With NFS and SMB, each machine can lock the same directory."""
    n1, n2 = (made(config, name, entries=4) for name in ("n1", "n2"))
    check = archive.check_snapshot

    def while_the_other_one_makes_its_own(*given: Any, **named: Any) -> Any:
        monkeypatch.setattr(archive, "check_snapshot", check)
        archive.write(n2, tmp_path / "second")
        return check(*given, **named)

    monkeypatch.setattr(scratch, "DirectoryLock", lambda _: SimpleNamespace(release=lambda: None))
    monkeypatch.setattr(archive, "check_snapshot", while_the_other_one_makes_its_own)
    archive.write(n1, tmp_path / "first")


def refuse(*_: object) -> None:
    """Raise the error of a file system that supports neither hard links nor locks."""
    raise PermissionError(1, "Operation not permitted")


def test_failed_rename_leaves_no_backup_file(config: Config, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise an empty file would make the next attempt fail."""
    directory = made(config, "n1", entries=4)
    with monkeypatch.context() as patch:
        patch.setattr(os, "link", refuse)
        patch.setattr(Path, "replace", refuse)
        with pytest.raises(StorageError, match="no file was created"):
            archive.write(directory, tmp_path / "new")
    archive.write(directory, tmp_path / "new")


def test_backup_works_without_hard_links_or_locks(
    config: Config, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Network shares and USB sticks may support neither."""
    directory = made(config, "n1", entries=5)
    monkeypatch.setattr(os, "link", refuse)
    monkeypatch.setattr(scratch, "DirectoryLock", refuse)
    manifest, _ = archive.write(directory, tmp_path / "new")
    with archive.open_backup(tmp_path / "new") as (found, _):
        assert found == manifest
    monkeypatch.setattr(Path, "exists", lambda path: path.name != "new")  # another one has just got that name
    with pytest.raises(ConfigError, match="never overwrites"):
        archive.write(directory, tmp_path / "new")
    with archive.open_backup(tmp_path / "new") as (found, _):
        assert found == manifest


def test_restore_reports_newest_decision_time(config: Config, backup: Path) -> None:
    done = CliRunner().invoke(main, ["restore", str(backup), "--check", "-c", str(config.path)])
    assert "the newest decision was made at 1970-01-01 00:00:00.001Z" in done.stdout


def test_restore_warns_if_node_still_has_its_data(config: Config, backup: Path) -> None:
    """In that case, `recover` would lose fewer decisions than `restore`."""
    done = CliRunner().invoke(main, ["restore", str(backup), "-c", str(config.path)])
    assert (done.exit_code, "raftcoord recover --check" in done.stderr) == (2, True)
    shutil.rmtree(config.node("n1").data_dir)
    done = CliRunner().invoke(main, ["restore", str(backup), "-c", str(config.path)])
    assert "recover" not in done.stderr


def test_concurrent_backups_to_same_file_conflict(
    config: Config, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """cron has started the second one while the first one was waiting for its disk."""
    directory, target = made(config, "n1", entries=5), tmp_path / "ledger.backup"
    is_packing, may_go_on = threading.Event(), threading.Event()
    refused: list[ConfigError] = []

    def late() -> None:
        try:
            archive.write(directory, target)
        except ConfigError as error:
            refused.append(error)

    second = threading.Thread(target=late)
    sync, pack = archive.sync_file, zipfile.ZipFile.write

    def syncing(path: Path) -> None:
        if not second.ident:
            second.start()
            assert is_packing.wait(30)
        sync(path)

    def packing(self: zipfile.ZipFile, *args: Any) -> None:
        if threading.current_thread() is second:
            is_packing.set()
            assert may_go_on.wait(30)
        pack(self, *args)

    monkeypatch.setattr(archive, "sync_file", syncing)
    monkeypatch.setattr(zipfile.ZipFile, "write", packing)
    try:
        manifest, _ = archive.write(directory, target)
        with archive.open_backup(target) as (found, _):
            assert found == manifest
    finally:
        may_go_on.set()
        second.join()
    assert "never overwrites" in str(refused)
    with archive.open_backup(target) as (found, _):
        assert found == manifest


@pytest.mark.parametrize("keep", [0, 30, 0.5, 0.99])
def test_truncated_backup_is_refused(backup: Path, keep: float) -> None:
    content = backup.read_bytes()
    backup.write_bytes(content[: int(keep if keep > 1 else keep * len(content))])
    with pytest.raises(CorruptionError, match="nothing was changed"), archive.open_backup(backup):
        pass


def test_flipped_byte_is_detected_or_harmless(backup: Path) -> None:
    content = backup.read_bytes()
    with archive.open_backup(backup) as (manifest, copy):
        whole = copy.read_bytes()
    for at in range(0, len(content), 97):
        backup.write_bytes(content[:at] + bytes([content[at] ^ 0x10]) + content[at + 1 :])
        try:
            with archive.open_backup(backup) as (found, copy):
                assert (found, copy.read_bytes()) == (manifest, whole)
        except RaftcoordError:
            continue


@pytest.mark.parametrize(
    ("byte", "bit", "what"), [(8, 1, "encrypted"), (10, 0x10, "compression method"), (6, 64, "version")]
)
def test_corrupt_zip_directory_is_detected(backup: Path, byte: int, bit: int, what: str) -> None:
    """zipfile then reports features that it does not support."""
    content = bytearray(backup.read_bytes())
    content[content.index(b"PK\x01\x02") + byte] ^= bit
    backup.write_bytes(content)
    with pytest.raises(CorruptionError, match=what), archive.open_backup(backup):
        pass


@pytest.mark.parametrize(
    ("changed", "why"),
    [
        ({"form": 2}, "newer version"),
        ({"form": "1"}, "has an unexpected format"),
        ({"more": 1}, "has an unexpected format"),
        ({"index": "6"}, "has an unexpected format"),
        ({"index": 7}, "ends at index 6"),
        ({"cluster": "ffffffffffffffff"}, "it belongs to cluster"),
        ({"cluster_name": "other"}, "it belongs to cluster"),
        ({"crc32": 5}, "the checksum"),
    ],
)
def test_invalid_manifest_is_refused(backup: Path, changed: dict[str, Any], why: str) -> None:
    rewritten(backup, **changed)
    with pytest.raises(RaftcoordError, match=why), archive.open_backup(backup):
        pass


def test_non_backup_file_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="does not exist"), archive.open_backup(tmp_path / "missing"):
        pass
    with pytest.raises(RaftcoordError), archive.open_backup(tmp_path):
        pass


def test_full_temp_directory_suggests_tmpdir(backup: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: Any) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(shutil, "copyfileobj", full)
    with pytest.raises(StorageError, match="TMPDIR to use another directory"), archive.open_backup(backup):
        pass


# -- recovery ------------------------------------------------------------------------------------------------


def test_recovery_creates_node_atomically(config: Config, backup: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    target = config.node("n2").data_dir

    def fail(*_: Any) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch, archive.open_backup(backup) as (_, copy):
        patch.setattr(NodeDb, "install", fail)
        with pytest.raises(RaftcoordError, match="No space left"):
            recovery.recover_cluster(config, "n2", copy, NOW_MS)
        assert not target.exists()
    with archive.open_backup(backup) as (_, copy):
        done = recovery.recover_cluster(config, "n2", copy, NOW_MS)
    assert [member.name for member in done.members.members] == ["n2"]
    found = survivors.read_survivor(target)
    assert (found.cluster, found.nodes) == (CLUSTER, ("n2",))
    with archive.open_backup(backup) as (_, copy), pytest.raises(ConfigError, match="nothing was changed"):
        recovery.recover_cluster(config, "n2", copy, NOW_MS)


def test_concurrent_recovery_is_refused(config: Config, backup: Path) -> None:
    """Otherwise the first recovery would install the second one's incomplete data."""
    unfinished = config.node("n2").data_dir.with_name("n2.unfinished")
    with archive.open_backup(backup) as (_, copy):
        with closing(NodeDb.open(unfinished, cluster_name="demo", node="n2")):
            with pytest.raises(ConfigError, match="another command"):
                recovery.recover_cluster(config, "n2", copy, NOW_MS)
            assert (unfinished / "node.db").exists()
        recovery.recover_cluster(config, "n2", copy, NOW_MS)  # after a crash, or Ctrl-C, of the first
    assert not unfinished.exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
@pytest.mark.parametrize("is_there", [True, False])
def test_recovery_as_root_preserves_file_owner(config: Config, backup: Path, is_there: bool) -> None:
    """After `sudo raftcoord recover` the service could not open its data."""
    node, moved = config.node("n1").data_dir, config.data_dir / "n1.before"
    if not is_there:
        shutil.rmtree(node)
    os.chown(node if is_there else config.data_dir, 4711, 4712)
    with archive.open_backup(backup) as (_, copy):
        recovery.recover_cluster(config, "n1", copy, NOW_MS, moved if is_there else None)
    owners = {(path.stat().st_uid, path.stat().st_gid) for path in (node, *node.iterdir())}
    assert owners == {(4711, 4712)}


@pytest.mark.parametrize(
    "command", [["backup", "new"], ["recover"], ["recover", "--check", "data/n1"], ["restore", "ledger.backup", "-y"]]
)
def test_unreadable_data_gives_permission_error(
    command: list[str], config: Config, backup: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """root can read everything, so the test raises the error itself."""

    def refusing(method: Any) -> Any:
        def call(path: Path, **options: Any) -> Any:
            if config.node("n1").data_dir.name in path.parts:
                raise PermissionError(13, "Permission denied", str(path))
            return method(path, **options)

        return call

    monkeypatch.chdir(backup.parent)
    for name in ("stat", "iterdir"):  # in Python 3.14, exists() no longer calls stat()
        monkeypatch.setattr(Path, name, refusing(getattr(Path, name)))
    done = CliRunner().invoke(main, command)
    assert "Permission denied" in done.output or "use the account" in done.output
    assert "bug in raftcoord" not in done.output


def test_recovery_handles_long_membership_history(config: Config, tmp_path: Path) -> None:
    names = [NodeName(node.name) for node in config.nodes]
    members = make_initial_members(
        {name: (number, f"{number:032x}", "", "") for number, name in enumerate(names, 1)}
    ).with_new_epoch()
    for number in range(limits.MEMBERS_PAST_MAX):
        members = (
            members.with_learner(NodeName("n4"), f"{number + 9:032x}", "", "")
            .with_learner_promoted()
            .without_member("n4")
        )
    directory, file = made(config, "n1", entries=4), tmp_path / "ledger.backup"
    with closing(NodeDb.open(directory, cluster_name="demo", node="n1")) as db:
        ledger = load_ledger(db.load())
        ledger.change_members(members)
        db.write(Write(None, [Entry(b"\x01", 6, 1)], None, ledger.take_changes(), (6, 1), None))
    archive.write(directory, file)
    with archive.open_backup(file) as (_, copy):
        made_anew = recovery.recover_cluster(config, "n2", copy, NOW_MS).members
    assert survivors.read_survivor(config.node("n2").data_dir).nodes == ("n2",)
    assert made_anew.past[-1] == tuple(names), "a file of before names members of before"


def test_each_recovery_extends_lost_range(config: Config, backup: Path, tmp_path: Path) -> None:
    with archive.open_backup(backup) as (_, copy):
        first = recovery.recover_cluster(config, "n2", copy, NOW_MS)
    again = tmp_path / "again.backup"
    archive.write(config.node("n2").data_dir, again)
    with archive.open_backup(again) as (_, copy):
        second = recovery.recover_cluster(config, "n3", copy, NOW_MS + 5)
    assert (first.gap.number, first.gap.until_ms) == (1, NOW_MS)
    assert (second.gap.number, second.gap.until_ms) == (2, NOW_MS + 5)
    ids = [done.members.members[0].id for done in (first, second)]
    assert ids[1] > ids[0], "an id is never used again"


def test_recovered_log_reuses_no_index(config: Config, backup: Path) -> None:
    """This must hold even if the same backup is restored twice.

    A watcher that has seen entry 9 would miss new entries with lower numbers.
    """
    lasts = []
    for name, at_ms in (("n2", NOW_MS), ("n3", NOW_MS + 60_000)):
        with archive.open_backup(backup) as (_, copy):
            recovery.recover_cluster(config, name, copy, at_ms)
        lasts.append(survivors.read_survivor(config.node(name).data_dir).last)
    first, second = lasts
    assert first.index > 60_000 * 30
    assert second.index > first.index + 60_000 * 30, "more than a cluster decides in a minute"
    assert first.term > 1_000


def test_second_recovery_starts_at_higher_index(config: Config, backup: Path) -> None:
    """Lock tokens are entry numbers. With smaller ones, every fence would refuse every holder."""
    lasts = []
    for name, now_ms, ahead_ms in (("n2", NOW_MS, 300_000), ("n3", NOW_MS + 60_000, 5_000)):
        with archive.open_backup(backup) as (_, copy):
            recovery.recover_cluster(config, name, copy, recovery.lost_range_end_ms(now_ms, ahead_ms), now_ms=now_ms)
        lasts.append(survivors.read_survivor(config.node(name).data_dir).last)
    assert lasts[1].index > lasts[0].index + 60_000 * 30


def test_lost_range_starts_at_zero_if_backup_horizon_is_in_future(config: Config, tmp_path: Path) -> None:
    """The horizon may have been lowered after the backup.

    Transactions committed after that must not be reported as aborted.
    """
    directory = made(config, "n1", entries=2)
    with closing(NodeDb.open(directory, cluster_name="demo", node="n1")) as db:
        ledger = load_ledger(db.load())
        ledger.apply(AdvanceHorizon(NOW_MS + 10 * 365 * 86_400_000), 1, 4)
        db.write(Write(None, [Entry(b"\x01", 4, 1)], None, ledger.take_changes(), (4, 1), None))
    archive.write(directory, tmp_path / "later.backup")
    with archive.open_backup(tmp_path / "later.backup") as (_, copy):
        done = recovery.recover_cluster(config, "n2", copy, NOW_MS)
    assert done.gap == (1, 0, NOW_MS)
    with closing(NodeDb.open(config.node("n2").data_dir, cluster_name="demo", node="n2")) as db:
        assert load_ledger(db.load()).in_gap(T)


# -- what is left -------------------------------------------------------------------------------------------------


def test_log_missing_applied_entry_is_not_chosen(config: Config) -> None:
    """Figure 8 of the Raft paper: a leader of term 2 was cut off, while the lost nodes committed the
    entries of term 1.
    """
    applied, cut_off = (survivors.read_survivor(made(config, name, entries=5)) for name in ("n1", "n2"))
    last = applied.last.index
    applied = applied._replace(applied=last)
    cut_off = cut_off._replace(
        applied=last - 1, last=survivors.LastEntry(2, last), terms=(*cut_off.terms, survivors.LastEntry(2, last))
    )
    assert survivors.choose_survivor([cut_off, applied]) is applied
    behind = cut_off._replace(terms=(), last=survivors.LastEntry(2, last - 1))
    assert survivors.choose_survivor([behind, applied]) is applied


def test_latest_log_is_chosen_if_nothing_was_applied(config: Config) -> None:
    """A power failure soon after the cluster was created leaves only the logs."""
    shorter, longer = (
        survivors.read_survivor(made(config, name, entries=entries))._replace(
            applied=0, terms=(survivors.LastEntry(0, 0), survivors.LastEntry(1, 1))
        )
        for name, entries in (("n1", 3), ("n2", 6))
    )
    assert survivors.choose_survivor([shorter, longer]) is longer


def test_disk_with_latest_log_is_used(config: Config) -> None:
    found = [
        survivors.read_survivor(made(config, name, entries=entries))
        for name, entries in (("n1", 3), ("n2", 6), ("n3", 5))
    ]
    assert survivors.choose_survivor(found).node == "n2"
    newer = found[1]._replace(last=survivors.LastEntry(2, 7))
    assert survivors.choose_survivor([*found, newer]) is newer, "a later term beats a longer log"
    with pytest.raises(ConfigError, match="different clusters"):
        survivors.choose_survivor([found[0], found[1]._replace(cluster="ffffffffffffffff")])
    by_log = [each._replace(cluster="", proposed=f"{number:016x}") for number, each in enumerate(found)]
    assert survivors.choose_survivor(by_log) is by_log[1], "two first leaders in turn, and the second one's counts"
    with pytest.raises(ConfigError, match="different clusters"):
        survivors.choose_survivor([found[0], by_log[1]])
    assert survivors.choose_survivor([found[1], by_log[0]]) is found[1], "a first leader whose founding came to nothing"
    with pytest.raises(ConfigError, match="restore a backup"):
        survivors.choose_survivor([found[0]._replace(cluster="")])


def test_unapplied_entries_are_reported_not_applied(config: Config) -> None:
    """The unapplied entries, or conflicting ones on the lost nodes, may have been committed.

    The time in a new txid may come from a program's clock.
    """
    applied, proposed, recorded = (TxId.new(T.ms + ms) for ms in (50, 51, 52))
    directory = made(config, "n1", entries=4)
    with closing(NodeDb.open(directory, cluster_name="demo", node="n1")) as db:
        rows = []
        for index, txid in ((6, applied), (7, proposed)):
            command = encode_command(Decide(txid, Verdict.COMMIT, ("a",), "", "", 1))
            rows.append(Entry(REGULAR + encode_entry(1, 1, index, [command]), index, 1))
        by_hand = encode_command(RecordLostOutcome(recorded, Verdict.ABORT, (), "ann", "nobody has it", 1))
        rows.append(Entry(REGULAR + encode_entry(1, 1, 8, [by_hand]), 8, 1))
        db.write(Write(None, rows, None, NO_CHANGES, None, None))
    made(config, "n2", entries=5)

    began_ms = time.time_ns() // 1_000_000
    done = CliRunner().invoke(main, ["recover", "-c", str(config.path), "-o", "json", "-y"], prog_name="raftcoord")
    said = json.loads(done.stdout)
    assert (said["node"], said["add"]) == ("n1", ["n2", "n3"])
    assert said["uncertain"] == [
        {"txid": str(proposed), "outcome": "committed", "branches": ["a"]},
        {"txid": str(recorded), "outcome": "aborted", "branches": []},
    ]
    assert said["lost_until_ms"] >= began_ms + ClockBounds().future_ms_max
    with closing(NodeDb.open(directory, cluster_name="demo", node="n1")) as db:
        ledger = load_ledger(db.load())
        assert (ledger.state(applied), ledger.state(proposed)) == (State.COMMITTED, State.FORGOTTEN)


def test_recover_reads_cluster_id_from_log_if_node_db_lacks_it(config: Config) -> None:
    """All nodes lost power, and two disks are destroyed. The log is complete, and node.db is from before the creation
    of the cluster.
    """
    directory, decided = made(config, "n1", entries=0), TxId.new(T.ms + 50)
    with closing(NodeDb.open(directory, cluster_name="demo", node="n1")) as db:
        rows = []
        for index, command in enumerate((SetClusterId(CLUSTER), Decide(decided, Verdict.COMMIT, ("a",), "", "", 1)), 2):
            rows.append(Entry(REGULAR + encode_entry(1, 1, index, [encode_command(command)]), index, 1))
        db.write(Write(None, rows, (1, None), NO_CHANGES, None, None))
    done = CliRunner().invoke(main, ["recover", "-c", str(config.path), "-y"])
    assert done.exit_code == 0, done.output
    listed, _, then = done.stdout.partition("Node n1 is now the only node")
    assert f"{decided} committed a" in listed
    assert "raftcoord node start n1" in then, "what to do next comes last: the list may be long"
    with closing(NodeDb.open(directory, cluster_name="demo", node="n1")) as db:
        ledger = load_ledger(db.load())
        assert (ledger.cluster, ledger.state(decided)) == (CLUSTER, State.FORGOTTEN)


def test_recover_warns_if_majority_still_has_its_data(config: Config) -> None:
    """After a power failure of all nodes it is enough to start them. But old copies of the data must not be started."""
    names = {NodeName(f"n{number}"): (number, f"{number:032x}", "", "") for number in (1, 2, 3)}
    voters = tuple(member.identity for member in make_initial_members(names).members)
    found = [
        survivors.read_survivor(made(config, f"n{number}", entries=3))._replace(
            identity=f"{number:032x}", voters=voters
        )
        for number in (1, 2)
    ]
    assert survivors.find_majority(found, found[0]) == ["n1", "n2"]
    assert not survivors.find_majority([found[0], found[0]], found[0])
    replaced = found[1]._replace(identity="ff" * 16)
    assert not survivors.find_majority([found[0], replaced], found[0]), "another node has taken its place"
    removed = found[0]._replace(voters=voters[1:2])
    assert survivors.find_majority([removed, found[1]], removed) == ["n1", "n2"], "n1 led, and removed itself"
    assert not survivors.find_majority([removed], removed)


def test_recover_does_not_advise_starting_old_nodes(config: Config) -> None:
    """Their data is still here, and they are a majority of the old members. They would decide everything again."""
    for node in config.nodes:
        made(config, node.name, entries=3)
    assert CliRunner().invoke(main, ["recover", "-c", str(config.path), "-y"]).exit_code == 0
    done = CliRunner().invoke(main, ["recover", "-c", str(config.path), "--check"])
    assert "have their data on this machine (n1). Continue" in done.stderr


def test_recovery_does_not_modify_source_disk(config: Config, tmp_path: Path) -> None:
    directory = made(config, "n1", entries=4)
    before = {path.name: path.read_bytes() for path in directory.iterdir()}
    survivor = survivors.read_survivor(directory)
    workshop = tmp_path / "workshop"
    workshop.mkdir()
    survivors.copy_ledger(survivor, [survivor], workshop)
    assert {path.name: path.read_bytes() for path in directory.iterdir()} == before
    (directory / "node.db").write_bytes(b"x" * 5000)
    with pytest.raises(CorruptionError):
        survivors.read_survivor(directory)
    shutil.rmtree(directory)
    with pytest.raises(ConfigError, match="no node data"):
        survivors.read_survivor(directory)


def test_recovery_works_from_read_only_disk(config: Config, tmp_path: Path) -> None:
    """There is a node.db-wal, next to which SQLite would create node.db-shm. root can write anywhere, so the test
    compares the files.
    """
    left = tmp_path / "mnt"
    directory, decided = made(config, "n2", entries=4), TxId.new(T.ms + 50)
    with closing(NodeDb.open(directory, cluster_name="demo", node="n2")) as db:
        ledger = load_ledger(db.load())
        ledger.apply(Decide(decided, Verdict.COMMIT, (), "", "", 1), 1, 6)
        db.write(Write(None, [Entry(b"\x01", 6, 1)], None, ledger.take_changes(), (6, 1), None))
        shutil.copytree(directory, left, ignore=shutil.ignore_patterns("*-shm"))  # as kill -9 leaves it
    shutil.rmtree(config.data_dir)
    before = {path.name: path.read_bytes() for path in left.iterdir()}
    assert before["node.db-wal"]
    assert survivors.read_survivor(left).applied == 6
    done = CliRunner().invoke(main, ["recover", str(left), "-y", "-c", str(config.path)])
    assert done.exit_code == 0, done.output
    assert {path.name: path.read_bytes() for path in left.iterdir()} == before
    with closing(NodeDb.open(directory, cluster_name="demo", node="n2")) as db:
        assert load_ledger(db.load()).state(decided) is State.COMMITTED


def test_read_only_files_are_recovered(config: Config, tmp_path: Path) -> None:
    """root could write to them anyway, so the test checks the modes of the copies."""
    left = tmp_path / "left"
    made(config, "n1", entries=4).rename(left)
    for path in (*left.iterdir(), left):
        path.chmod(0o500)
    workshop = tmp_path / "workshop"
    workshop.mkdir()
    survivor = survivors.read_survivor(left)
    survivors.copy_ledger(survivor, [survivor], workshop)
    assert [
        path.name for path in (workshop / "n1", *(workshop / "n1").iterdir()) if not path.stat().st_mode & 0o200
    ] == []


def test_recovery_needs_no_log_space_reserve(config: Config, monkeypatch: pytest.MonkeyPatch) -> None:
    """The space that a running node keeps for its log is not needed."""
    directory = made(config, "n1", entries=4)
    usage = shutil.disk_usage(directory)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=limits.COPY_SPARE_BYTES // 2))
    done = CliRunner().invoke(main, ["recover", "-y", "-c", str(config.path)])
    assert done.exit_code == 0, done.output


def test_unreadable_disk_is_skipped(config: Config, monkeypatch: pytest.MonkeyPatch) -> None:
    broken, whole = made(config, "n1", entries=6), made(config, "n2", entries=4)
    read = Path.read_bytes

    def reading(path: Path) -> bytes:
        if path == broken / "journal-1":
            raise OSError(5, "Input/output error")
        return read(path)

    monkeypatch.setattr(Path, "read_bytes", reading)
    done = CliRunner().invoke(main, ["recover", "--check", "-o", "json", "-c", str(config.path)])
    assert json.loads(done.stdout)["latest"] == str(whole)
    assert f"left out: cannot open {broken / 'node.db'}: [Errno 5] Input/output error" in done.stderr


def with_decisions_at(config: Config, times_ms: list[int]) -> Path:
    """Create node n1 with a decision from each clock reading, in this order, and return a backup of it."""
    directory, file, end = made(config, "n1", entries=5), config.data_dir.parent / "later.backup", 7 + len(times_ms)
    with closing(NodeDb.open(directory, cluster_name="demo", node="n1")) as db:
        ledger = load_ledger(db.load())
        for index, at_ms in enumerate(times_ms, 7):
            ledger.apply(Decide(TxId.new(at_ms), Verdict.COMMIT, (), "", "", at_ms), 1, index)
        rows = [Entry(b"\x01", index, 1) for index in range(7, end)]
        db.write(Write(None, rows, None, ledger.take_changes(), (end - 1, 1), None))
    archive.write(directory, file)
    return file


def recover_at(now_ms: int, config: Config, *command: str) -> Result:
    with mock.patch.object(cli_backup, "wall_ms", return_value=now_ms):
        return CliRunner().invoke(main, [*command, "--ahead", "0", "-y", "-o", "json", "-c", str(config.path)])


def test_recover_refuses_lagging_clock(config: Config) -> None:
    """Otherwise every transaction after the clock's time would be aborted, even if a database has committed it."""
    decided_ms = T.ms + 3_600_000
    file = with_decisions_at(config, [decided_ms] * 199 + [decided_ms + 86_400_000])
    before = sorted(path.name for path in config.data_dir.iterdir())
    for command in (["recover"], ["restore", str(file), "--node", "n2"]):
        done = recover_at(decided_ms - 120_000, config, *command)
        assert (done.exit_code, "Correct the clock" in done.output) == (2, True)
        assert sorted(path.name for path in config.data_dir.iterdir()) == before
        assert json.loads(recover_at(decided_ms - 30_000, config, *command).stdout)["lost_until_ms"] == decided_ms
        before = sorted(path.name for path in config.data_dir.iterdir())


FAST_MS = [T.ms + 3 * 86_400_000 + 2_000 * number for number in range(300)]


@pytest.mark.parametrize("later", [51, 110])
def test_corrected_fast_clock_does_not_block_recovery(config: Config, later: int) -> None:
    file = with_decisions_at(config, FAST_MS + [NOW_MS + 2_000 * number for number in range(later)])
    last_ms = NOW_MS + 2_000 * (later - 1)
    assert (
        json.loads(recover_at(last_ms, config, "restore", str(file), "--check").stdout)["newest_decision_ms"] == last_ms
    )
    for command in (["recover"], ["restore", str(file), "--node", "n2"]):
        assert json.loads(recover_at(last_ms + 5, config, *command).stdout)["lost_until_ms"] == last_ms + 5


def test_earlier_fast_clock_does_not_hide_lagging_clock(config: Config) -> None:
    with_decisions_at(config, [NOW_MS] * 200 + FAST_MS + [NOW_MS + 3_600_000] * 110)
    assert recover_at(NOW_MS, config, "recover").exit_code == 2


def test_one_decision_from_slow_clock_does_not_hide_lagging_clock(config: Config) -> None:
    with_decisions_at(config, [NOW_MS + 3_600_000] * 30 + [NOW_MS])
    assert recover_at(NOW_MS, config, "recover").exit_code == 2


def test_operator_can_confirm_clock_if_last_decisions_came_from_fast_clock(config: Config) -> None:
    file = with_decisions_at(config, FAST_MS)
    for command in (["recover"], ["restore", str(file), "--node", "n2"]):
        (option,) = re.findall(
            r"--[a-z-]+", json.loads(recover_at(NOW_MS, config, *command).stdout)["error"]["message"]
        )
        assert json.loads(recover_at(NOW_MS, config, *command, option).stdout)["lost_until_ms"] == NOW_MS


def test_disk_in_use_is_refused(config: Config) -> None:
    directory = made(config, "n1", entries=4)
    with closing(NodeDb.open(directory, cluster_name="demo", node="n1")), pytest.raises(ConfigError, match="is in use"):
        survivors.read_survivor(directory)


@contextmanager
def held(address: Address) -> Iterator[None]:
    """Hold the port without responding, like a node that is suspended or rejects the certificate."""
    with socket.create_server((address.host, address.port)):
        yield


@pytest.mark.parametrize(
    ("differences", "is_test"),
    [
        ("", True),
        ("databases", False),
        ("databases, same names", True),
        ("an original address", False),
        ("invitations", False),
        ("a running node", False),
    ],
)
def test_restore_next_to_running_cluster_is_allowed_only_as_a_test(
    config: Config, differences: str, is_test: bool
) -> None:
    """Each refusal has one cause. A copied cluster.yaml with other addresses may keep its databases."""
    original = {name: Address("127.0.0.2", port) for name, port in zip("abc", find_free_ports(3), strict=True)}
    running, *_ = original.values()
    if "same names" in differences:
        original = dict(zip(("n1", "n2", "n3"), original.values(), strict=True))
    if "address" in differences:
        original["c"] = config.node("n3").peer
    if "databases" in differences:
        config = dataclasses.replace(config, resources=(ResourceConfig("orders", "postgresql://127.0.0.1/orders"),))
    if "invitations" in differences:
        save_record(config, MemberRecord(CLUSTER, 1, []))
    members = make_initial_members(
        {name: (number, "", str(peer), str(peer)) for number, (name, peer) in enumerate(original.items())}
    )
    warnings: list[str] = []
    with (
        held(running),
        held(config.node("n2").peer) if "running" in differences else nullcontext(),
        nullcontext() if is_test else pytest.raises(ConfigError, match="the cluster is running"),
    ):
        guard.check_nodes_stopped(config, "n1", members, warnings.append)
    assert len(warnings) == is_test


@pytest.mark.parametrize("port", ["client", "peer"])
def test_recover_refuses_while_unresponsive_node_runs(config: Config, backup: Path, port: str) -> None:
    shutil.rmtree(config.node("n1").data_dir)
    with held(getattr(config.node("n2"), port)):
        for command in (["restore", str(backup)], ["recover", str(made(config, "n3", entries=4))]):
            done = CliRunner().invoke(main, [*command, "-y", "-c", str(config.path)])
            assert done.exit_code == 2
            assert "the ports of n2 are in use" in done.output
            assert not config.node("n1").data_dir.exists()
    assert CliRunner().invoke(main, ["restore", str(backup), "-y", "-c", str(config.path)]).exit_code == 0


def test_proxy_without_node_is_not_counted_as_running(config: Config) -> None:
    address = config.node("n2").client
    with socket.create_server((address.host, address.port)) as proxy:
        hangs_up = threading.Thread(target=lambda: proxy.accept()[0].close())
        hangs_up.start()
        assert find_running_nodes(config) == []
        hangs_up.join()


def test_recovery_does_not_move_running_node_data(config: Config, backup: Path) -> None:
    directory = config.node("n1").data_dir
    with closing(NodeDb.open(directory, cluster_name="demo", node="n1")), archive.open_backup(backup) as (_, copy):
        with pytest.raises(ConfigError, match="is in use by process"):
            recovery.recover_cluster(config, "n1", copy, NOW_MS, directory.with_name("n1.before"))
        assert (directory / "node.db").exists()
    with archive.open_backup(backup) as (_, copy):
        assert recovery.recover_cluster(config, "n1", copy, NOW_MS, directory.with_name("n1.before")).moved is not None


@pytest.mark.parametrize("started", [False, True])
def test_recover_finds_data_moved_by_interrupted_run(config: Config, started: bool) -> None:
    """If ``started`` is true, a supervisor has since restarted the node with an empty directory."""
    directory = made(config, "n1", entries=4)
    directory.rename(directory.with_name("n1.before-1"))
    if started:
        NodeDb.open(directory, cluster_name="demo", node="n1").close()
    done = CliRunner().invoke(main, ["recover", "--check", "-o", "json", "-c", str(config.path)])
    assert json.loads(done.stdout)["latest"] == str(directory.with_name("n1.before-1"))
