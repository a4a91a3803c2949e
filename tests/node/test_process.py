"""``python -m raftcoord.node CLUSTER_YAML NAME``: one line when it serves, one sentence when it cannot, and
no traceback.
"""

import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftcoord.config import Address, NodeConfig
from raftcoord.node.main import main, warn_of_open_ports
from raftcoord.processes.ports import find_free_ports
from raftcoord.types import NodeName
from tests.node.process_config import write_config

pytestmark = pytest.mark.real_start


@pytest.fixture
def config(tmp_path: Path) -> Path:
    return write_config(tmp_path, *find_free_ports(2))


def run(*arguments: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "raftcoord.node", *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


@contextmanager
def running(config: Path) -> Iterator[subprocess.Popen[str]]:
    """Start a node, and wait until it reports readiness."""
    with subprocess.Popen(
        [sys.executable, "-m", "raftcoord.node", str(config), "n1"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            assert process.stdout is not None
            line = process.stdout.readline()
            assert line.startswith("raftcoord node n1 ready: peers 127.0.0.1:"), (line, process.stderr)
            yield process
        finally:
            if process.poll() is None:
                process.kill()
            process.communicate()


def test_node_starts_stops_on_sigterm_and_restarts(config: Path) -> None:
    for _ in range(2):
        with running(config) as process:
            process.send_signal(signal.SIGTERM)
            out, err = process.communicate(timeout=30)
            assert process.returncode == 0, err
            assert out == ""
            assert "Traceback" not in err


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["PROMETHEUS_MULTIPROC_DIR", "prometheus_multiproc_dir"])
def test_node_ignores_prometheus_multiproc_dir(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(name, str(tmp_path / "missing"))
    peer, client, http = find_free_ports(3)
    config = write_config(tmp_path, peer, client)
    config.write_text(config.read_text().replace('"}', f'", http: "127.0.0.1:{http}"}}'))
    with running(config):
        pass


def test_node_raises_open_file_limit() -> None:
    code = (
        "import resource as r; from raftcoord.node.main import raise_open_file_limit\n"
        "hard = r.getrlimit(r.RLIMIT_NOFILE)[1]; r.setrlimit(r.RLIMIT_NOFILE, (64, hard))\n"
        "raise_open_file_limit(); print(r.getrlimit(r.RLIMIT_NOFILE) == (hard, hard))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout == "True\n"


def test_missing_arguments_print_usage(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([]) == 2
    assert capsys.readouterr().err == "usage: python -m raftcoord.node CLUSTER_YAML NAME\n"


@pytest.mark.parametrize(("name", "said"), [("n7", "n7"), ("n1", "retention")])
def test_config_mistake_prints_one_line_error(
    name: str, said: str, config: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config.write_text(config.read_text() + ("retention: 7\n" if said == "retention" else ""))
    code = main([str(config), name])
    assert_one_sentence(subprocess.CompletedProcess([], code, *capsys.readouterr()), said)


@pytest.mark.nightly
def test_port_in_use_prints_one_line_error(tmp_path: Path) -> None:
    with socket.socket() as owner:
        owner.bind(("127.0.0.1", 0))
        owner.listen()
        taken = owner.getsockname()[1]
        (free,) = find_free_ports(1)
        for peer, client in ((free, taken), (taken, free)):
            assert_one_sentence(run(write_config(tmp_path, peer, client), "n1"), f"{taken} is in use")


def test_locked_or_foreign_directory_prints_one_line_error(config: Path) -> None:
    with running(config) as process:
        assert_one_sentence(run(config, "n1"), str(process.pid))
        process.send_signal(signal.SIGTERM)
        assert process.wait(30) == 0
    config.write_text(config.read_text().replace("cluster: demo", "cluster: other"))
    assert_one_sentence(run(config, "n1"), "demo")


def test_write_error_halts_without_traceback(config: Path) -> None:
    code = (
        "import sys; from raftcoord.errors import StorageError; from raftcoord.storage.node_db import NodeDb\n"
        "from raftcoord.node.main import main\n"
        "def refuse(self, w): raise StorageError('the disk is full: make room and start the node again')\n"
        "NodeDb.write = refuse\n"
        "sys.exit(main(sys.argv[1:]))\n"
    )
    command = [sys.executable, "-c", code, str(config), "n1"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 1
    assert done.stderr.splitlines()[-1] == "node n1 halted: the disk is full: make room and start the node again"
    assert "Traceback" not in done.stderr


def assert_one_sentence(done: subprocess.CompletedProcess[str], said: str) -> None:
    assert done.returncode == 2, done.stderr
    assert done.stdout == ""
    assert said in done.stderr
    assert "Traceback" not in done.stderr
    assert done.stderr.splitlines()[-1].startswith("node n")


def test_exposed_port_logs_warning(caplog: pytest.LogCaptureFixture) -> None:
    warn_of_open_ports(NodeConfig(NodeName("n1"), Address("127.0.0.1", 1), Address("10.0.0.1", 2), Path("data/n1")))
    (record,) = caplog.records
    assert record.levelname == "WARNING"
    assert "its client port 10.0.0.1:2 is open to other machines (allow_remote)" in record.getMessage()


def test_node_does_not_import_unused_encryption() -> None:
    code = """
import gc, sys
from raftcoord.node.startup import importing_node
with importing_node():
    import raftcoord.node.main
assert gc.isenabled() and not [name for name in sys.modules if name.startswith("cryptography")]
import cryptography
"""
    subprocess.run([sys.executable, "-c", code], check=True)
