"""The programs and commands of docs/guides/checkout.md do what the page says."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from types import ModuleType

import pytest

from raftcoord import KeyReused, testing
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import new_database
from tests.participants.seat_participant import rows
from tests.support.pages import block, blocks
from tests.support.paths import program_environment

pytestmark = pytest.mark.real_start

FILES = {code.split()[1]: code for code in blocks("python three services")}
WAIT_UNTIL_READY = "until [ $(grep -c ' ready$' output) = 3 ]; do sleep 0.1; done\n"


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    for name, code in FILES.items():
        Path(name).write_text(code)


def commands(name: str) -> str:
    return block(f"sh {name} three services")


def run(script: str) -> tuple[int, str]:
    """Run the commands until one fails, and return the exit code and all output."""
    with Path("output").open("w") as output:
        shell = subprocess.Popen(
            ["bash", "-ec", script], env=program_environment(), stdout=output, stderr=output, start_new_session=True
        )
    try:
        return shell.wait(180), Path("output").read_text()
    finally:
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGTERM)
        shell.wait()


def load(name: str, code: str, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    module = ModuleType(name)
    monkeypatch.setitem(sys.modules, name, module)
    exec(code, vars(module))
    return module


@pytest.mark.cluster
@pytest.mark.slow("it starts three nodes and three services")
def test_orders_print_what_the_comments_show() -> None:
    script = commands("start") + WAIT_UNTIL_READY + commands("call") + commands("explain") + commands("stop") + "wait"
    try:
        code, output = run(script)
    finally:
        run("raftcoord down")
    assert code == 0, output
    shown = [line.partition("# ")[2] for line in commands("call").splitlines()]
    _, orders, explanation = output.partition("\n".join(shown))
    assert orders, output
    assert "COMMITTED" in explanation


@pytest.mark.slow("it starts pytest")
def test_test_of_the_page_passes() -> None:
    code, output = run(commands("check"))
    assert code == 0, output
    assert "1 passed" in output


@pytest.mark.cluster
@pytest.mark.slow("it runs two drills")
@pytest.mark.parametrize("options", ["--duration 3", pytest.param("", marks=pytest.mark.nightly)])
def test_drills_hold(options: str) -> None:
    code, output = run(f"{commands('drill').strip()} {options}")
    assert code == 0, output
    assert output.count("HELD") >= 2


@pytest.mark.cluster
@pytest.mark.nightly
@pytest.mark.parametrize("line", ["db.execute(put_back, [line.count, line.item])", "provider.capture(str(txid))"])
def test_drills_find_a_function_that_does_nothing(line: str) -> None:
    Path("services.py").write_text(FILES["services.py"].replace(line, "pass"))
    code, output = run(commands("drill"))
    assert code == 6, output
    assert output.count("BROKEN") >= 2


@pytest.mark.cluster
@pytest.mark.nightly
def test_drill_finds_an_extra_charge_that_was_voided() -> None:
    capture = "provider.capture(str(txid))"
    extra = f"{capture}; provider.authorize(f'{{txid}}-2', 'alice', 1); provider.void(f'{{txid}}-2')"
    Path("services.py").write_text(FILES["services.py"].replace(capture, extra))
    code, output = run("raftcoord drill run kill-leader --workload drill.py --duration 3")
    assert code == 6, output
    assert "len(keys) + len(failures)" in output


def test_services_run_on_postgresql(postgresql: DatabaseServer, monkeypatch: pytest.MonkeyPatch) -> None:
    code = FILES["services.py"].replace("?", "%s").replace("INTEGER PRIMARY KEY", "SERIAL PRIMARY KEY")
    load("provider", FILES["provider.py"], monkeypatch)
    services = load("services", code, monkeypatch).SERVICES
    place_order = load("checkout", FILES["checkout.py"], monkeypatch).place_order
    urls = {name: postgresql.create_database(new_database()) for name in services}
    with testing.cluster() as cluster, cluster.client() as client:
        cluster.closes_participants = True
        for name, service in services.items():
            cluster.serve(service(name, urls[name]), name)
        assert place_order(client, "k1", "alice", "tea", 2).results["orders"] == {"number": 1}
        assert place_order(client, "k2", "bob", "tea", 1).code == "card-declined"
        assert place_order(client, "k3", "alice", "tea", -1).code == "bad-count"
        assert place_order(client, "k4", "alice", "tea", 0.5).code == "invalid-payload"
        with pytest.raises(KeyReused):
            place_order(client, "k1", "alice", "tea", 3)
        cluster.settle()
    assert rows(urls["inventory"], "SELECT free FROM items") == [(998,)]
    assert rows(urls["orders"], "SELECT number, state FROM orders") == [(1, "paid")]
    charges = rows("sqlite:///provider.db", "SELECT state, cents FROM charges ORDER BY state")
    assert charges == [("captured", 900), ("declined", 450)]
