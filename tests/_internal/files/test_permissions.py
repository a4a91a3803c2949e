"""Other users can neither read nor lock the files of raftcoord."""

import fcntl
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftcoord._internal.files import permissions
from raftcoord.errors import ConfigError
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.storage.node_db import NodeDb
from tests.support import forking

NOBODY = 65_534

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")


@pytest.fixture
def place() -> Iterator[Path]:
    """A directory that all users can reach, with the usual umask. pytest's own directories are private."""
    before = os.umask(0o022)
    with tempfile.TemporaryDirectory(prefix="raftcoord-test-") as made:
        Path(made).chmod(0o755)
        try:
            yield Path(made)
        finally:
            os.umask(before)


def as_nobody(act: Callable[[], None]) -> str:
    """Run ``act`` as another user, and return the name of the exception it raises, or ""."""
    reading, writing = os.pipe()
    child = forking.fork()
    if not child:
        said = b""
        try:
            os.setgroups([])
            os.setgid(NOBODY)
            os.setuid(NOBODY)
            act()
        except OSError as error:
            said = type(error).__name__.encode()
        finally:
            os.write(writing, said)
            os._exit(0)
    os.close(writing)
    forking.wait(child)
    with os.fdopen(reading, "rb") as file:
        return file.read().decode()


def lock(path: Path) -> None:
    """Lock the file, which only needs read access."""
    descriptor = os.open(path, os.O_RDONLY)
    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


def opened_up(directory: Path) -> list[Path]:
    return [path for path in (directory, *directory.rglob("*")) if permissions.get_insecure_mode(path)]


@contextmanager
def running_node(config_path: Path, name: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-m", "raftcoord.node", str(config_path), name]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert "ready" in process.stdout.readline()
            yield process
        finally:
            process.send_signal(signal.SIGTERM)
            process.communicate(timeout=30)


def test_node_files_are_private(place: Path) -> None:
    config = write_local_config(place)
    with running_node(place / "cluster.yaml", "n1"):
        directory = config.node("n1").data_dir
        assert {path.name for path in directory.iterdir()} >= {
            "node.db",
            "node.db-wal",
            "node.db-shm",
            "journal-1",
            "LOCK",
        }
        assert opened_up(directory) == []


def test_local_cluster_files_are_private(place: Path) -> None:
    config = write_local_config(place, nodes=1)
    cluster = LocalCluster(config)
    try:
        cluster.start_all()
        cluster.start_participant("bank-a", place / "a.db", arguments=["--open", "alice=30"])
        names = {path.name for path in config.data_dir.iterdir()}
        assert names >= {"n1.log", "n1.pid", "participant.bank-a.log", "participant.bank-a.pid"}
        assert opened_up(config.data_dir) == []
        assert [path for path in place.glob("a.db*") if permissions.get_insecure_mode(path)] == []
    finally:
        cluster.stop_all()


@as_root
@pytest.mark.parametrize("name", ["", "node.db", "node.db-shm", "journal-1", "node.mark", "LOCK"])
@pytest.mark.part("quick")
def test_other_user_cannot_lock_node_files(place: Path, name: str) -> None:
    db = NodeDb.open(place / "n1", cluster_name="demo", node="n1")
    try:
        assert as_nobody(lambda: lock(place / "n1" / name)) == "PermissionError"
    finally:
        db.close()


@as_root
def test_legacy_pid_file_is_made_private(place: Path) -> None:
    """The directory keeps its mode. At the start, access to the files in it is removed."""
    config = write_local_config(place, nodes=1)
    config.data_dir.mkdir(mode=0o755)
    pid_file, log = config.data_dir / "n1.pid", config.data_dir / "n1.log"
    for path in (pid_file, log):
        path.write_text("")
        assert as_nobody(lambda path=path: lock(path)) == ""  # type: ignore[misc]
    cluster = LocalCluster(config)
    try:
        cluster.start_all(wait_ready=False)
        for path in (pid_file, log):
            assert as_nobody(lambda path=path: lock(path)) == "PermissionError"  # type: ignore[misc]
    finally:
        cluster.stop_all()


def test_legacy_data_directory_is_made_private(place: Path, caplog: pytest.LogCaptureFixture) -> None:
    directory = place / "n1"
    caplog.set_level("INFO")
    NodeDb.open(directory, cluster_name="demo", node="n1").close()
    assert opened_up(directory) == []
    directory.chmod(0o755)
    (directory / "node.db").chmod(0o644)
    NodeDb.open(directory, cluster_name="demo", node="n1").close()
    assert opened_up(directory) == []
    assert f"removed the permissions of other users from: {directory}, {directory / 'node.db'}" in caplog.text


def test_opening_another_nodes_directory_keeps_its_permissions(place: Path) -> None:
    directory = place / "n1"
    NodeDb.open(directory, cluster_name="demo", node="n1").close()
    directory.chmod(0o755)
    with pytest.raises(ConfigError, match="belongs to node 'n1' of cluster 'demo'"):
        NodeDb.open(directory, cluster_name="demo", node="n2")
    assert permissions.get_insecure_mode(directory) == "0755"


@as_root
def test_unfixable_permissions_suggest_chmod(place: Path) -> None:
    directory = place / "n1"
    NodeDb.open(directory, cluster_name="demo", node="n1").close()
    for path in (directory, *directory.iterdir()):
        path.chmod(0o777)

    def open_it() -> None:
        try:
            NodeDb.open(directory, cluster_name="demo", node="n1").close()
        except ConfigError as error:
            if f"Run `chmod go-rwx {directory}` as its owner" in str(error):
                raise PermissionError from None

    assert as_nobody(open_it) == "PermissionError"


def test_participant_files_are_private(place: Path) -> None:
    path = place / "bank.db"
    SqliteParticipant(path).close()
    assert [file for file in place.glob("bank.db*") if permissions.get_insecure_mode(file)] == []
    path.chmod(0o644)
    SqliteParticipant(path).close()
    assert not permissions.get_insecure_mode(path)


def test_existing_directory_and_link_target_keep_modes(place: Path) -> None:
    there, other = place / "there", place / "other"
    there.mkdir(mode=0o755)
    other.write_text("somebody else's")
    other.chmod(0o644)
    (there / "link").symlink_to(other)
    permissions.make_directory(there)
    assert permissions.get_insecure_mode(there) == "0755"
    assert permissions.restrict_directory(there) == [there]
    assert permissions.get_insecure_mode(other) == "0644"


def test_locked_pid_file_is_reported(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcoord.processes.local_process.PID_LOCK_TIMEOUT_S", 0.2)
    cluster = LocalCluster(write_local_config(place))
    cluster.config.data_dir.mkdir()
    pid_file = cluster.config.data_dir / "n1.pid"
    pid_file.write_text("")
    with pid_file.open() as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        with pytest.raises(ConfigError, match=r"n1\.pid is locked by another program.*fuser"):
            cluster.start("n1")


@as_root
def test_wrong_user_error_names_owning_account(place: Path) -> None:
    directory = place / "data"
    permissions.make_directory(directory)

    def use_it() -> None:
        try:
            permissions.check_access(directory)
        except ConfigError as error:
            if "belongs to another user: use the account that started its nodes (user id 0)" in str(error):
                raise PermissionError from None

    permissions.check_access(directory)
    permissions.check_access(place / "absent")
    assert as_nobody(use_it) == "PermissionError"
