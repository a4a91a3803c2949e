"""User-defined drill files are validated strictly, and their steps run in order."""

import json
import tempfile
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftcoord.errors import ConfigError
from raftcoord.tools.drills.drill import EXPECTATIONS, STEP_KINDS, parse
from raftcoord.tools.drills.faults.table import FAULTS
from raftcoord_cli.main import main
from tests.support.pages import block, section

EXAMPLE = block("yaml", "name:")
HEAD = "name: mine\nsteps:\n  - load: 100\n"


def cli(*arguments: str) -> tuple[int, str]:
    result = CliRunner().invoke(main, ["drill", "run", *arguments])
    return result.exit_code, result.output


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("", "mine.yaml:1: the file is empty; write 'name: my-drill'"),
        ("name: mine\n", "mine.yaml:1: the file lacks the key 'steps'"),
        ("name: Mine!\nsteps:\n  - load: 1\n", "mine.yaml:1: drill 'Mine!' is not a name"),
        ("name: mine\nsteps: []\n", "mine.yaml:2: a drill must have 1 to 1000 steps, got 0"),
        ("name: mine\nsteps:\n  - wait: 1\n", "mine.yaml:3: the first step must be a load"),
        ("name: mine\nnodes: 4\nsteps:\n  - load: 1\n", "mine.yaml:2: a drill cannot run on 4 nodes"),
        (HEAD + "  - wiat: 1\n", "mine.yaml:4: unknown key 'wiat' in step 2; did you mean 'wait'?"),
        (HEAD + "  - wait: soon\n", "mine.yaml:4: 'wait' must be a number of seconds from 0 to 3600, but is 'soon'"),
        (HEAD + "  - load: 0\n", "mine.yaml:4: 'load' must be a number of orders per second from 0.1"),
        (
            HEAD + "  - {wait: 1, load: 5}\n",
            "mine.yaml:4: a step must have exactly one of load, fault, wait, heal, expect, but this step has 2",
        ),
        (HEAD + "  - fault: kill-laeder\n", "did you mean 'kill-leader'?"),
        (HEAD + "  - heal: kill-leader\n", "mine.yaml:4: kill-leader is not active at this step"),
        (HEAD + "  - expect: {commit_in: 1}\n", "mine.yaml:4: unknown key 'commit_in'"),
        (HEAD + "  - expect: {}\n", "mine.yaml:4: a step must have exactly one expectation"),
        (
            HEAD + "  - fault: kill-all\n  - fault: kill-all\n",
            "mine.yaml:5: kill-all cannot begin here: it is active already",
        ),
        (
            HEAD + "  - fault: kill-all\n  - fault: wipe-node\n",
            "wipe-node checks something that another fault would disturb",
        ),
        (HEAD + "  - fault: slow-links\n  - fault: flaky-links\n", "slow-links has changed the links already"),
        (
            HEAD + "  - fault: kill-all\n  - fault: kill-leader\n",
            "mine.yaml:5: kill-leader cannot begin here: no node runs",
        ),
        (HEAD + "  - fault: partition-leader\nnodes: 1\n", "mine.yaml:4: partition-leader needs more than one node"),
        (HEAD + "  - fault: kill-follower\nnodes: 1\n", "mine.yaml:4: kill-follower needs more than one node"),
        (HEAD + "  - wait:1\n", "but is 'wait:1'; write KEY: VALUE, with a space after the colon"),
    ],
)
def test_invalid_step_error_includes_line_number(text: str, says: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse(text, Path("mine.yaml"))
    assert says in str(caught.value)


def test_healed_fault_can_be_injected_again() -> None:
    steps = "  - fault: wipe-node\n  - heal: all\n  - fault: wipe-node\n  - heal: wipe-node\n  - fault: kill-all\n"
    assert len(parse(HEAD + steps, Path("mine.yaml")).steps) == 6


@pytest.mark.parametrize("fault", ["kill-participant", "slow-links"])
def test_node_independent_fault_may_follow_kill_all(fault: str) -> None:
    steps = f"  - fault: kill-all\n  - fault: {fault}\n"
    assert len(parse(HEAD + steps, Path("mine.yaml")).steps) == 3


def test_docs_list_every_step_and_expectation() -> None:
    table = section("Your own drill")
    assert all(f"`{kind}: " in table for kind in STEP_KINDS)
    assert all(f"{{{name}: " in table for name in EXPECTATIONS)


def test_ls_lists_every_fault() -> None:
    lines = CliRunner().invoke(main, ["drill", "ls", "--faults"]).output.splitlines()
    assert [line.split(maxsplit=1) for line in lines] == [[name, fault.what] for name, fault in FAULTS.items()]


def test_help_example_is_valid(tmp_path: Path) -> None:
    example = cli("--help")[1].partition("\n  name: ")[2].partition("\n\n")[0]
    (tmp_path / "mine.yaml").write_text(f"name: {example}\n".replace("\n  ", "\n"))
    code, text = cli("--file", str(tmp_path / "mine.yaml"), "--dry-run")
    assert (code, "kill-majority" in text) == (0, True), text


def test_dry_run_lists_steps_without_running_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcoord.tools.drills.catalog.run_drill", lambda *_: pytest.fail("it was begun"))
    file = tmp_path / "mine.yaml"
    file.write_text(EXAMPLE)
    code, output = cli("--file", str(file), "kill-leader", "--dry-run")
    assert code == 0
    assert "  6  load: 200 orders/s from here on\n    7  fault: kill-all: kill -9 of every node that runs" in output
    assert "kill-leader: kill -9 of the leader" in output
    code, output = cli("--file", str(file), "--dry-run", "-o", "json")
    (drill,) = json.loads(output)["would_run"]
    assert (drill["drill"], len(drill["steps"])) == ("lost-majority", 10)


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ((), "no drill was specified"),
        (("--file", "absent.yaml"), "the drill absent.yaml cannot be read: No such file or directory"),
        (
            ("--file", "mine.yaml", "--duration", "3"),
            "drill lost-majority does not take --duration; it takes",
        ),
        (("--file", "mine.yaml", "--nodes", "5"), "the file of drill lost-majority specifies 3 nodes"),
        (("mine.yaml",), "there is no drill 'mine.yaml'; to run a file, write --file mine.yaml"),
        (("kill-leader", "--dry-run", "--report", "absent/x.html"), "the report absent/x.html cannot be written"),
    ],
)
def test_invalid_drill_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arguments: tuple[str, ...], says: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("mine.yaml").write_text(EXAMPLE)
    code, output = cli(*arguments)
    assert (code, says in output) == (2, True), output


@pytest.mark.nightly
@pytest.mark.cluster
def test_documented_drill_passes(tmp_path: Path) -> None:
    file = tmp_path / "lost-majority.yaml"
    file.write_text(EXAMPLE)
    code, output = cli("--file", str(file), "-o", "json")
    report = json.loads(output)
    assert (code, report["held"]) == (0, True), report["verdict"]
    assert [fault["healed_at_s"] is not None for fault in report["faults"]] == [True, True]
    assert report["command"] == f"raftcoord drill run --file {file} --seed 1"


@pytest.mark.cluster
@pytest.mark.slow("a node is killed and started again under load")
@pytest.mark.nightly
def test_unmet_expectation_is_reported_with_line_number(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))  # the files of a broken drill are kept
    file = tmp_path / "mine.yaml"
    file.write_text(
        "name: mine\nnodes: 1\nsteps:\n  - load: 10\n  - fault: kill-all\n  - expect: {commit_within_s: "
        "0.2}\n  - wait: 600\n"
    )
    code, output = cli("--file", str(file), "-o", "json")
    report = json.loads(output)
    assert code == 6
    (violation,) = report["violations"]
    assert violation["kind"] == "not as expected"
    assert f"{file}:6: expected that a new transaction commits within 0.2 s" in violation["what"]
    assert report["faults"][0]["healed_at_s"] is not None, "the fault is healed all the same"
