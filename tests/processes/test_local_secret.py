"""The node of Client.local serves only callers that present the secret in its directory."""

import asyncio
import os
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from raftcoord import AsyncClient, Client, ConfigError, LocalProtocolError, limits
from raftcoord.config import Config
from raftcoord.consensus.link_ends import ROLE, Outbound
from raftcoord.core.tables.version import LOCAL_SECRET_VERSION
from raftcoord.participants.serve import run, serve_in_thread
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.processes.autostart import start_another_node
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.rpc import dial
from raftcoord.rpc.local_secret import SecretGuard, create_secret
from tests.support.shell import raftcoord
from tests.support.until import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow("it starts nodes")]

DEPOSIT = {"bank": [{"op": "add", "key": "alice", "amount": 0}]}


@pytest.fixture(scope="module")
def config(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Config]:
    directory = tmp_path_factory.mktemp("local")
    directory.chmod(0o755)
    assert raftcoord("init", "--nodes=1", "--http", "-c", str(directory / "cluster.yaml")).code == 0
    config = Config.load(directory)
    try:
        with Client.local(directory) as client:
            client.cluster_id()
        yield config
    finally:
        LocalCluster(Config.load(directory)).stop_all()


@pytest.fixture
def file(config: Config, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("RAFTCOORD_URL", f"raftcoord://{config.nodes[0].client}")
    return config.data_dir / "local.secret"


def test_program_with_only_the_url_is_refused_at_once(file: Path, tmp_path: Path) -> None:
    async def submit() -> None:
        async with AsyncClient.from_env() as client:
            await client.submit(DEPOSIT, timeout=600)

    with Client.from_env() as client, pytest.raises(LocalProtocolError, match=f"can read {file}"):
        client.submit(DEPOSIT, timeout=600)
    with pytest.raises(LocalProtocolError, match=f"can read {file}"):
        asyncio.run(submit())
    with pytest.raises(LocalProtocolError, match=f"can read {file}"):
        run(SqliteParticipant(tmp_path / "bank.db"), "intruder", None)
    assert raftcoord("status").stderr.startswith(f"error: this node serves only callers that can read {file}")

    (tmp_path / file.name).write_text("another secret")
    with Client.from_env(credentials=tmp_path / file.name) as client, pytest.raises(LocalProtocolError):
        client.admin.participants()
    with pytest.raises(ConfigError, match="instead of a path") as raised:
        Client.from_env(credentials=file.read_text().strip())
    assert file.read_text().strip() not in str(raised.value)


def test_directory_or_credentials_give_access(
    config: Config, file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert raftcoord("txn", "ls", "-c", str(config.path)).code == 0
    stop_first = serve_in_thread(SqliteParticipant(tmp_path / "a.db"), "by-directory", config)
    monkeypatch.setenv("RAFTCOORD_CREDENTIALS", str(shutil.copy(file, tmp_path)))
    stop_second = serve_in_thread(SqliteParticipant(tmp_path / "b.db"), "by-url")
    try:
        with Client.from_env() as client:
            until(lambda: len(client.admin.node_info()["participants"]) == 2)
        status = raftcoord("status", "-o", "json")
    finally:
        stop_first()
        stop_second()
    assert status.code == 0
    others = [each for each in config.data_dir.rglob("*") if each.is_file() and each != file]
    assert file.read_bytes().strip() not in b"".join(map(Path.read_bytes, others)) + status.stdout.encode()
    assert not [each for each in (config.data_dir, file, *others) if stat.S_IMODE(each.stat().st_mode) & 0o077]


def test_http_needs_the_secret_except_for_health_checks(config: Config, file: Path) -> None:
    secret = file.read_text().strip()
    with httpx.Client(base_url=f"http://{config.nodes[0].http}", trust_env=False, timeout=60) as http:
        assert [http.get(path).status_code for path in ("/livez", "/readyz")] == [200, 200]
        for path in ("/", "/metrics", "/v1/txns"):
            assert str(file) in http.get(path).json()["message"]
            assert http.get(path, auth=("", "é")).status_code == 401
            assert http.get(path, auth=("any", secret)).status_code == 200
        assert http.get("/v1/cluster", headers={"Authorization": f"Bearer {secret}"}).json()["leader"] == "n1"


def test_peer_port_admits_only_nodes_of_the_directory(config: Config, file: Path) -> None:
    peer, size = config.nodes[0].peer, limits.PEER_FRAME_BYTES_MAX
    hello = dial.connect(
        peer.host, peer.port, Outbound(), role=ROLE, details={}, max_frame_bytes=size, label="", timeout=60
    )
    with pytest.raises(LocalProtocolError, match=f"can read {file}"):
        asyncio.run(hello)
    start_another_node(config, "n2")
    assert raftcoord("node", "add", "n2", "-c", str(config.path)).code == 0


def test_open_connection_ends_when_the_secret_appears(tmp_path: Path) -> None:
    def is_refused() -> bool:
        try:
            outsider.admin.participants()
        except LocalProtocolError:
            return True
        return False

    config = write_local_config(tmp_path, 1)
    cluster = LocalCluster(config, throwaway=True)
    cluster.start_all()
    try:
        with Client.from_addresses([str(config.nodes[0].client)]) as outsider, Client.from_config(config) as insider:
            assert outsider.cluster_id() == insider.cluster_id()
            Client.local(tmp_path).close()
            until(is_refused)
            assert insider.admin.participants() == []
    finally:
        cluster.stop_all()


def test_secret_is_required_from_its_cluster_version(tmp_path: Path) -> None:
    config = write_local_config(tmp_path, 1)
    create_secret(config.data_dir)
    assert not SecretGuard(config, lambda: LOCAL_SECRET_VERSION - 1).find_refusal(None)
    guard = SecretGuard(config, lambda: LOCAL_SECRET_VERSION)
    (config.data_dir / "local.secret").unlink()
    guard.refresh()
    assert guard.find_refusal(None)
    (config.data_dir / "local.secret").touch()
    assert SecretGuard(config, lambda: LOCAL_SECRET_VERSION).find_refusal("")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can create a file for another user")
def test_root_gives_the_secret_to_the_owner_of_the_directory(tmp_path: Path) -> None:
    os.chown(tmp_path, 4711, 4711)
    create_secret(tmp_path)
    assert (tmp_path / "local.secret").stat().st_uid == 4711
