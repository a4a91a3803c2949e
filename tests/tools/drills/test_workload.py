"""``drill run --workload`` runs a drill on the user's participants, and judges it by the user's invariant."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from raftcoord.processes.local_process import inspect_process
from raftcoord.tools.drills import trial
from raftcoord_cli.main import main
from tests.support.paths import ROOT

EXAMPLE = ROOT / "docs" / "examples" / "drill_participant"
SHORT_DRILL = "name: short\nnodes: 1\nsteps:\n  - load: 40\n  - wait: 0.5\n"
KILL_STEPS = "  - fault: kill-participant\n  - heal: all\n"
WORKERS = """
import subprocess
SERVER = 'sleep 100 & echo $! >> "$PIDS"; exec "$@"'
COMMANDS = {name: ["sh", "-c", SERVER, "sh", *words] for name, words in COMMANDS.items()}
def reset():
    subprocess.run(["sh", "-c", SERVER, "sh", "true"], check=True)
"""
"""Each command and ``reset`` start a process, and append its pid to the file in PIDS."""
SAGA = """
del make_payloads
def send(client, key):
    return client.saga({"alice": -1, "bob": 1}, key=key)
def check_invariant(keys):
    assert len(set(keys)) == len(keys)
    assert sqlite3.connect("bob.db").execute("SELECT cents FROM account").fetchone() == (1000 + len(keys),)
"""
FAILS_TWICE = """
bugs = [KeyError(), KeyError()] if name == "alice" else []
def add(db, cents, add=add):
    if bugs:
        raise bugs.pop()
    return add(db, cents)
"""


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Work in a copy of the example. The drills' directories are in its subdirectory temp."""
    shutil.copytree(EXAMPLE, tmp_path, dirs_exist_ok=True)
    (tmp_path / "short.yaml").write_text(SHORT_DRILL)
    (tmp_path / "temp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "temp"))
    monkeypatch.setenv("PIDS", str(tmp_path / "pids"))
    monkeypatch.chdir(tmp_path)
    return tmp_path


def append(path: Path, text: str) -> None:
    path.write_text(path.read_text() + text)


def run(*arguments: str) -> tuple[int, str]:
    result = CliRunner().invoke(main, ["drill", "run", *arguments, "--workload", "drill.py"])
    return result.exit_code, result.output


def run_short_drill() -> tuple[int, dict[str, Any]]:
    code, output = run("--file", "short.yaml", "-o", "json")
    return code, json.loads(output)


def list_running(project: Path) -> list[bool]:
    return [inspect_process(int(pid)) is not None for pid in (project / "pids").read_text().split()]


@pytest.mark.parametrize("name", ["kill-client", "greedy-client", "locks", "shop", "databases-transfers"])
def test_drill_with_its_own_programs_is_refused_even_in_a_series(project: Path, name: str) -> None:
    code, output = run("kill-leader", name)
    assert (code, f"drill {name} does not take --workload" in output) == (2, True), output


def test_file_with_a_client_fault_is_refused(project: Path) -> None:
    append(project / "short.yaml", "  - fault: busy-client\n")
    code, output = run("--file", "short.yaml")
    assert (code, "its fault busy-client runs its own programs" in output) == (2, True), output


def test_running_cluster_is_refused(project: Path) -> None:
    code, output = run("kill-leader", "--cluster", "short.yaml")
    assert (code, "omit --cluster" in output) == (2, True), output


def test_all_names_the_drills_that_it_skips(project: Path) -> None:
    plan = json.loads(run("all", "--dry-run", "-o", "json")[1])
    assert {"kill-client", "locks", "last-seat"} <= {each["drill"] for each in plan["left_out"]}
    assert {"kill-leader", "bit-flip", "partition-halves"} <= {each["drill"] for each in plan["would_run"]}
    assert all("--workload drill.py" in each["command"] for each in plan["would_run"])


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ("import missing", "ModuleNotFoundError: No module named 'missing' (drill.py:"),
        ("del check_invariant", "it must define check_invariant(committed)"),
        ("def send(client, key): pass", "exactly one of make_payloads() and send(client, key)"),
        ("def check_invariant(): pass", "does not match its parameters"),
        ("COMMANDS = {'alice': 'python account.py'}", "the command of alice must be a list of words"),
    ],
)
def test_invalid_file_is_refused_before_the_first_drill(project: Path, mistake: str, message: str) -> None:
    append(project / "drill.py", mistake)
    code, output = run("kill-leader", "kill-all")
    assert (code, message in output, "drill 1 of 2" in output) == (2, True, False), output
    assert not list((project / "temp").iterdir())


@pytest.mark.slow("it starts a node and two participants")
def test_right_participants_hold_and_leave_nothing(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTCOORD_URL", "none")  # the participants must use the drill's cluster
    append(project / "drill.py", WORKERS + "print('this is not part of the JSON')")
    append(project / "short.yaml", 2 * KILL_STEPS)
    code, report = run_short_drill()
    assert (code, report["not_tested"]) == (0, []), report
    assert sorted(each["what"].split()[-1] for each in report["faults"]) == ["alice", "bob"]
    assert list_running(project) == [False] * 5
    assert not list((project / "temp").iterdir())


@pytest.mark.slow("it starts a node and two participants")
def test_missing_refund_is_broken_with_the_message(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONOPTIMIZE", "1")  # it must not remove the invariant's assertion
    account = project / "account.py"
    account.write_text(account.read_text().replace("add(db, -min(cents, 0))", "pass"))
    code, output = run("--file", "short.yaml", "--junit", "drill.xml", "--report", "drill.html")
    assert code == 6, output
    assert output.splitlines()[-1].startswith("BROKEN: short: invariant: ")
    for text in (output, (project / "drill.xml").read_text(), (project / "drill.html").read_text()):
        assert "cents instead of" in text


@pytest.mark.slow("it starts a node and two participants")
def test_run_without_aborts_names_them_as_not_tested(project: Path) -> None:
    append(project / "drill.py", SAGA.replace("key=key)", "key=key).committed"))
    code, report = run_short_drill()
    assert code == 0, report
    assert report["verdict"].endswith("; not tested: aborts")
    assert report["figures"]["nodes_asked"] == 1, "the transactions were found by their keys"


@pytest.mark.slow("it starts a node and two participants")
def test_aborts_before_a_commit_of_the_key_are_counted(project: Path) -> None:
    account = project / "account.py"
    account.write_text(account.read_text().replace("\nserve(", FAILS_TWICE + "serve("))
    append(project / "drill.py", SAGA.replace("saga", "submit"))
    code, report = run_short_drill()
    assert (code, report["figures"]["aborted"]) == (0, 0), report
    assert report["temporary_aborts"] == {"participant-failed": 2}


@pytest.mark.slow("it starts a node and two participants")
def test_run_without_commits_does_not_hold(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trial, "RECOVERY_TIMEOUT_S", 0.5)
    append(project / "drill.py", "def make_payloads(): return {'alice': -5000}")
    code, report = run_short_drill()
    assert code == 6, report
    assert report["not_tested"][0].startswith("commits, because no request committed")
    assert "insufficient funds" in report["not_tested"][0]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("old", "new", "code", "message"),
    [
        ("key=key)", "key='shop ' + key).committed", 0, "not tested: the nodes' ledgers"),
        ("key=key)", "key='shop ' + key)", 0, "not tested: the aborts before a retry"),
        (", key=key)", ")", 6, "outcomes differ"),
        ('"bob": 1', '"bob": random.randrange(10**9)', 2, "random.Random(key)"),
        ("return client", "client", 2, "send() must return an Outcome"),
        ("client.saga", "client.sage", 2, "AttributeError"),
        ("assert len(set(keys)) == len(keys)", "return False", 6, "check_invariant() returned False"),
        ("def check_invariant(keys):", "async def check_invariant(keys):\n    assert not keys", 6, "assert not keys"),
    ],
)
def test_mistake_in_a_function_is_explained(project: Path, old: str, new: str, code: int, message: str) -> None:
    append(project / "drill.py", SAGA.replace(old, new))
    found, output = run("--file", "short.yaml")
    assert (found, message in output) == (code, True), output


@pytest.mark.slow("it starts a node")
def test_command_that_does_not_start_shows_its_output(project: Path) -> None:
    append(project / "drill.py", "COMMANDS['bob'] = ['sh', '-c', 'echo cannot open the database >&2; exit 3']")
    code, output = run("--file", "short.yaml")
    assert code == 2
    assert "participant bob did not start: its command exited with code 3" in output
    assert "cannot open the database" in output


@pytest.mark.slow("it starts a node and two participants")
def test_ctrl_c_audits_and_leaves_no_process(project: Path) -> None:
    append(project / "drill.py", WORKERS)
    append(project / "short.yaml", "  - fault: pause-participant\n  - wait: 60\n")
    command = [str(Path(sys.executable).with_name("raftcoord")), "drill", "run", "--file", "short.yaml"]
    variables = os.environ | {"TMPDIR": str(project / "temp")}
    with subprocess.Popen(
        [*command, "--workload", "drill.py"], env=variables, stdout=subprocess.PIPE, text=True
    ) as drill:
        try:
            assert drill.stdout is not None
            assert any("wait: 60 s" in line for line in drill.stdout)
            drill.send_signal(signal.SIGINT)
            output = drill.stdout.read()
            assert drill.wait() == 130, output
        finally:
            drill.kill()
    assert "the invariant holds" in output.splitlines()[-1]
    assert list_running(project) == [False] * 3


@pytest.mark.slow("it starts a node and two participants")
def test_raised_refusal_is_an_outcome_and_is_not_repeated(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trial, "SETTLE_TIMEOUT_S", 5)
    refusing = """
tried = set()
pay = send
def send(client, key):
    is_first = key not in tried
    tried.add(key)
    if key.endswith("-0") and is_first:  # an endpoint need not store a refusal, so a repeat can succeed
        return False
    if key.endswith("-1"):
        with client.transaction() as tx:
            tx.call("alice", -5000)
    return pay(client, key)
"""
    append(project / "drill.py", SAGA + refusing)
    code, report = run_short_drill()
    assert (code, report["figures"]["aborted"]) == (0, 2), report


@pytest.mark.slow("it starts a node and two participants")
def test_async_send_uses_the_drills_cluster_despite_loaded_settings(project: Path) -> None:
    settings = "import os\nos.environ.update(RAFTCOORD_URL='none', RAFTCOORD_CONFIG='other.yaml')\n"
    append(
        project / "drill.py", settings + SAGA.replace("def send", "async def send").replace("return", "return await")
    )
    code, output = run("--file", "short.yaml")
    assert code == 0, output


@pytest.mark.nightly
@pytest.mark.parametrize("fault", ["kill-participant", "pause-participant"])
def test_fault_that_misses_the_participant_is_named_as_not_tested(project: Path, fault: str) -> None:
    elsewhere = """
import subprocess
SERVERS = COMMANDS
COMMANDS = dict.fromkeys(SERVERS, ["sleep", "60"])  # like the client of a container engine
def reset():
    for words in SERVERS.values():
        subprocess.Popen(words)
"""
    append(project / "drill.py", elsewhere)
    append(project / "short.yaml", 2 * KILL_STEPS.replace("kill-participant", fault))
    report = run_short_drill()[1]
    assert report["verdict"].endswith("; not tested: an outage of alice and bob"), report


@pytest.mark.nightly
def test_crash_is_reported_although_a_fault_restarts_the_command(project: Path) -> None:
    crashing = """
import pathlib
SERVER = '"$@" & until rm "crash-$0" 2> /dev/null; do sleep 0.05; done; exit 7'
COMMANDS = {name: ["sh", "-c", SERVER, name, *words] for name, words in COMMANDS.items()}
make_next = make_payloads
victims = list(COMMANDS)
def make_payloads():
    while victims:
        pathlib.Path(f"crash-{victims.pop()}").touch()
    return make_next()
"""
    append(project / "drill.py", crashing)
    append(project / "short.yaml", 2 * KILL_STEPS)
    code, output = run("--file", "short.yaml")
    assert (code, "the command of alice exited with code 7" in output) == (6, True), output


@pytest.mark.nightly
def test_participant_that_cannot_list_its_branches_is_refused_before_the_load(project: Path) -> None:
    account = project / "account.py"
    account.write_text(account.read_text().replace("name = sys", "Account._list_for_operator = None\nname = sys"))
    code, output = run("--file", "short.yaml")
    assert (code, "branches of participant alice: it cannot use its store" in output) == (2, True), output
