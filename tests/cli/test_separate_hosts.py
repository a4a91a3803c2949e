"""The advice of restore, recover, status and doctor for nodes that run on separate hosts."""

import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftcoord.config import Config
from raftcoord.processes.ports import find_free_ports
from raftcoord.storage.node_db import NodeDb
from raftcoord_cli.main import main
from tests.admin.backup.node_data import made


def run(config: Config, *arguments: str) -> Result:
    return CliRunner().invoke(main, [*arguments, "-c", str(config.path)])


@pytest.fixture
def host2(tmp_path: Path) -> Config:
    """The second of three hosts. It has no data, and no other node's certificate."""
    peer, client = find_free_ports(2)
    rows = [f'{{name: n{n}, peer: "127.0.0.{n}:{peer}", client: "127.0.0.{n}:{client}"}}' for n in (1, 2, 3)]
    (tmp_path / "cluster.yaml").write_text(f"cluster: demo\ndata_dir: data\ntls: certs\nnodes: [{', '.join(rows)}]\n")
    config = Config.load(tmp_path)
    assert run(config, "certs", "init").exit_code == 0
    for name in ("n1", "n3"):
        (tmp_path / f"certs/node.{name}.pem").unlink()
    return config


@pytest.fixture
def backup(host2: Config, tmp_path: Path) -> str:
    directory = made(host2, "n2", entries=3)
    assert run(host2, "backup", str(tmp_path / "ledger")).exit_code == 0
    shutil.rmtree(directory)
    return str(tmp_path / "ledger")


@pytest.mark.parametrize("has_booted", [False, True])
def test_recover_on_empty_host_names_the_other_hosts(host2: Config, has_booted: bool) -> None:
    if has_booted:
        NodeDb.open(host2.node("n2").data_dir, cluster_name="demo", node="n2").close()
    done = run(host2, "recover", "-y")
    assert done.exit_code == 2
    assert "(candidates: n1 on 127.0.0.1, n3 on 127.0.0.3). Restore a backup only if none has" in done.stderr
    assert "`restore --check FILE`" in done.stderr


def test_restore_warns_before_confirmation_and_keeps_its_default(host2: Config, backup: str) -> None:
    unconfirmed = run(host2, "restore", backup)
    assert "--node n2" in unconfirmed.stderr
    assert "Lost and forgotten keys" in unconfirmed.stderr
    assert not host2.node("n1").data_dir.exists()
    done = run(host2, "restore", backup, "-y")
    assert f"move {host2.node('n1').data_dir} from this host to 127.0.0.1" in done.stdout
    assert host2.node("n1").data_dir.exists()


def test_config_hint_does_not_apply_to_other_machines(host2: Config, backup: str) -> None:
    assert "the suggested commands on this machine" in run(host2, "restore", backup, "--node", "n2", "-y").stderr


def test_recover_warns_about_data_from_another_host(host2: Config) -> None:
    made(host2, "n3", entries=3)
    assert "run this command on 127.0.0.3" in run(host2, "recover").stderr


def test_next_steps_start_each_service_on_its_host(host2: Config, backup: str) -> None:
    for arguments in (["status"], ["doctor"], ["restore", backup, "--node", "n2", "-y"], ["recover", "-y"]):
        done = run(host2, *arguments)
        text = " ".join(done.stdout.split())
        assert "warning" not in done.stderr
        assert "up -d" not in text
        for number in (1, 2, 3):
            assert f"on 127.0.0.{number}, start the service or container of n{number}" in text
            assert f"node start n{number}" not in text


def test_status_of_stopped_cluster_names_recover_before_restore(host2: Config) -> None:
    text = run(host2, "status").stdout
    assert text.index("raftcoord recover") < text.index("raftcoord restore")
    assert "with copies of all remaining data directories" in " ".join(text.split())
