"""Real clients, participants and nodes of other releases meet those of this one.

A process that is refused must show the remedy. The rules are in ``raftcoord/_internal/releases.py``.
"""

import asyncio
import shlex
import subprocess
import tomllib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftcoord import ABORT, AsyncClient, Client, State, TxId
from raftcoord._internal.releases import RELEASE
from raftcoord.config import Config
from raftcoord.errors import ConfigError
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from tests.judges.releases.commits import PREVIOUS_RELEASE
from tests.judges.releases.node_of_a_release import MODULE, choose
from tests.judges.releases.sources import ROOT, python_of, unpack
from tests.support.shell import Shell
from tests.support.until import until

pytestmark = [pytest.mark.real_start, pytest.mark.cluster, pytest.mark.slow("it starts processes of two releases")]

RELEASE_0_6 = "35106629"
RELEASE_0_7 = "7180de2a"
RELEASE_0_8 = "ec4f9613"
RELEASE_0_13 = "df398f54"

THIS = "this release"
NAMES = {
    RELEASE_0_6: "0.6.0",
    RELEASE_0_7: "0.7.0",
    RELEASE_0_8: "0.8.0",
    RELEASE_0_13: "0.13.0",
    PREVIOUS_RELEASE: "0.14.0",
}
REFUSAL = "runs a release of raftcoord that is too old"
REMEDY = "Install the same release there. To upgrade from a release before 0.14, stop all"
BANK_MODULES = ("raftcoord.participants.sqlite", "raftcoord.bank", "raftcoord.participants")
"""The module that runs the accounts participant: in this release, in 0.14, and before."""

SUBMIT = """
import raftcoord
with raftcoord.Client.from_config("cluster.yaml", name="shop") as client:
    outcome = client.submit({"bank": [{"op": "debit", "account": "missing", "amount": 1}]}, timeout=600)
    print(outcome.branch, outcome.cause)
"""
TRANSACTION = """
import raftcoord
with raftcoord.Client.from_config("cluster.yaml", name="shop") as client, client.transaction(timeout=600) as tx:
    tx.call("bank", [])
"""
LOCK = """
import raftcoord
with raftcoord.Client.from_config("cluster.yaml", name="shop") as client, client.lock("stock", timeout=600):
    pass
"""
LOCAL = """
import raftcoord
raftcoord.Client.local("my shop").close()
"""

Install = Callable[[str], Path]


@pytest.fixture(scope="module")
def install(tmp_path_factory: pytest.TempPathFactory) -> Install:
    """A function that returns the source of a commit, with the metadata from which it reads its release's name."""

    def unpack_with_metadata(revision: str) -> Path:
        if revision == THIS:
            return ROOT
        source = unpack(revision, tmp_path_factory.mktemp("release"))
        metadata = source / f"raftcoord-{NAMES[revision]}.dist-info"
        metadata.mkdir()
        text = f"Metadata-Version: 2.1\nName: raftcoord\nVersion: {NAMES[revision]}\n"
        (metadata / "METADATA").write_text(text, encoding="utf-8")
        return source

    return unpack_with_metadata


@contextmanager
def run_nodes(directory: Path, *sources: Path) -> Iterator[LocalCluster]:
    config = write_local_config(directory, len(sources))
    cluster = LocalCluster(config, throwaway=True, node_module=MODULE)
    for node, source in zip(config.nodes, sources, strict=True):
        choose(directory / "cluster.yaml", node.name, source)
    try:
        cluster.start_all()
        yield cluster
    finally:
        cluster.stop_all()


@contextmanager
def run_bank(directory: Path, source: Path) -> Iterator[Callable[[], str]]:
    """Run the participant ``bank``, and yield a function that returns its log."""
    log = directory / "bank.log"
    module = next(each for each in BANK_MODULES if source.joinpath(*each.split("."), "__main__.py").exists())
    options = python_of(source, "-m", module, "--config=cluster.yaml", "--name=bank", "--db=bank.db", cwd=directory)
    with log.open("w") as output, subprocess.Popen(**options, stdout=output, stderr=output) as process:
        try:
            yield lambda: log.read_text(encoding="utf-8")
        finally:
            process.kill()


def run_program(directory: Path, source: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(**python_of(source, *arguments, cwd=directory), capture_output=True, timeout=60, check=False)


def list_refused(earlier: str) -> list[object]:
    """Return the newest release that is refused, and an ``earlier`` one for the nightly tests, as parameters."""
    return [
        pytest.param(RELEASE_0_13, id=NAMES[RELEASE_0_13]),
        pytest.param(earlier, id=NAMES[earlier], marks=pytest.mark.nightly),
    ]


def test_hello_names_the_release_of_the_package() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert project["version"] == RELEASE


@pytest.mark.parametrize(("node", "caller"), [(THIS, PREVIOUS_RELEASE), (PREVIOUS_RELEASE, THIS)], ids=NAMES.get)
def test_callers_with_a_current_hello_are_served(install: Install, tmp_path: Path, node: str, caller: str) -> None:
    source = install(caller)
    with run_nodes(tmp_path, install(node)) as cluster, run_bank(tmp_path, source):
        with Client.from_config(cluster.config) as client:
            until(lambda: client.admin.node_info()["participants"] == ["bank"], "the participant is connected")
        ran = run_program(tmp_path, source, "-c", SUBMIT)
        release = Shell(cluster.config).run("participant", "finish", "bank", str(TxId.new()), "--repaired", "--why=x")
    assert ran.stdout.split() == ["bank", "voted-no"], ran.stderr
    assert "use the same raftcoord release" in release.stderr  # the node or the instance lacks this request
    assert ("the branch was not released" if caller == THIS else "nothing was changed") in release.stderr


@pytest.mark.parametrize("release", list_refused(RELEASE_0_8))
def test_old_client_shows_the_refusal_long_before_its_timeout(install: Install, tmp_path: Path, release: str) -> None:
    source = install(release)
    with run_nodes(tmp_path, ROOT) as cluster:
        with Client.from_config(cluster.config) as client:
            client.status(TxId.new(), timeout=30)
        for program in SUBMIT, TRANSACTION, LOCK:
            error = run_program(tmp_path, source, "-c", program).stderr.splitlines()[-1]
            assert f"client 'shop' {REFUSAL}" in error
            assert REMEDY in error
        assert REMEDY in cluster.log_path("n1").read_text(encoding="utf-8")


@pytest.mark.parametrize("release", list_refused(RELEASE_0_6))
def test_old_participant_logs_the_refusal(install: Install, tmp_path: Path, release: str) -> None:
    with run_nodes(tmp_path, ROOT) as cluster, run_bank(tmp_path, install(release)) as read_log:
        until(lambda: REMEDY in read_log(), "the participant logs the refusal")
        assert f"participant 'bank' {REFUSAL}" in read_log()
        with Client.from_config(cluster.config) as client:
            assert client.admin.participants() == []


@pytest.mark.parametrize("node", list_refused(RELEASE_0_7))
def test_client_refuses_old_node_without_waiting(install: Install, tmp_path: Path, node: str) -> None:
    async def ask_asynchronously() -> None:
        async with AsyncClient.from_config(cluster.config) as client:
            await client.status(TxId.new(), timeout=600)

    refusal = f"node n1 {REFUSAL}.*{REMEDY}"
    with run_nodes(tmp_path, install(node)) as cluster:
        with Client.from_config(cluster.config) as client:
            with pytest.raises(ConfigError, match=refusal):
                client.submit({"bank": []}, timeout=600)
            with pytest.raises(ConfigError, match=refusal), client.transaction() as tx:
                tx.call("bank", [])
        with pytest.raises(ConfigError, match=refusal):
            asyncio.run(ask_asynchronously())


def test_commands_advise_an_upgrade_of_an_old_node(install: Install, tmp_path: Path) -> None:
    with run_nodes(tmp_path, install(RELEASE_0_13)) as cluster:
        for command in (["status"], ["doctor"], ["up", "-d"]):
            ended = Shell(cluster.config).run(*command)
            shown = " ".join((ended.stdout + ended.stderr).split())
            assert ended.code != 0
            assert "too old" in shown
            assert not [each for each in ("raftcoord restore", "raftcoord recover", "up -d") if each in shown]


@pytest.mark.parametrize("node", list_refused(RELEASE_0_7))
def test_participant_refuses_old_node(install: Install, tmp_path: Path, node: str) -> None:
    with run_nodes(tmp_path, install(node)), run_bank(tmp_path, ROOT) as read_log:
        until(lambda: REMEDY in read_log(), "the participant logs the refusal")
        assert f"node n1 {REFUSAL}" in read_log()


def test_old_node_is_left_out_until_it_is_upgraded(install: Install, tmp_path: Path) -> None:
    def upgrade(name: str) -> None:
        cluster.stop(name)
        choose(tmp_path / "cluster.yaml", name, ROOT)
        cluster.start(name)

    def count_followers() -> int:
        statuses = [each for each in client.admin.nodes().values() if isinstance(each, dict)]
        return sum(bool(status["leader"]) for status in statuses)

    old = install(RELEASE_0_13)
    with run_nodes(tmp_path, old, old, old) as cluster, Client.from_config(cluster.config) as client:
        founded = run_program(tmp_path, old, "-c", LOCK)
        assert founded.returncode == 0, founded.stderr
        upgrade("n2")
        upgrade("n3")
        for name in "n1", "n2":
            log = cluster.log_path(name)
            until(lambda log=log: "node n1 runs raftcoord 0.13.0, which is too old" in log.read_text(encoding="utf-8"))
        assert REMEDY in str(client.admin.nodes()["n1"])
        for _ in range(10):  # each begins at a random node
            with Client.from_config(cluster.config) as another:
                assert another.resolve(TxId.new(), timeout=30).state is State.ABORTED
        upgrade("n1")
        until(lambda: count_followers() == 3, "the client uses the upgraded node")


def test_local_client_names_the_command_that_stops_its_old_node(install: Install, tmp_path: Path) -> None:
    directory = tmp_path.resolve() / "my shop"
    try:
        started = run_program(tmp_path, install(RELEASE_0_13), "-c", LOCAL)
        assert started.returncode == 0, started.stderr
        with pytest.raises(ConfigError, match=r"node n1 runs raftcoord 0\.13\.0, which is too old") as refused:
            Client.local(directory)
        command = shlex.split(str(refused.value).split("`")[1])
        assert command == ["raftcoord", "node", "stop", "n1", "-c", str(directory)]
        stopped = run_program(tmp_path, ROOT, "-c", "from raftcoord_cli.entry import main; main()", *command[1:])
        assert stopped.returncode == 0, stopped.stderr
        with Client.local(directory) as client:
            assert client.decide(TxId.new(), ABORT, timeout=30).state is State.ABORTED
    finally:
        LocalCluster(Config.load(directory)).stop_all()
