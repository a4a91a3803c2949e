"""raftcoord submit --many: each line is a transaction, and the exit code says whether all of them were committed."""

import json
import os
import pty
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from raftcoord import TxId
from raftcoord.rpc.codes import BAD_REQUEST, OVERLOADED, RpcError
from raftcoord_cli.main import main
from tests.cli.sample_input import CONFIG, PAY
from tests.client.scripted_node import ScriptedNode, aborted, committed
from tests.support.shell import PROGRAM


def submit(directory: Path, node: ScriptedNode, *lines: str, options: tuple[str, ...] = ()) -> Result:
    config, file = directory / "cluster.yaml", directory / "pay.jsonl"
    config.write_text(CONFIG.format(address=node.address))
    file.write_text("\n".join(lines))
    return CliRunner().invoke(main, ["submit", "--many", str(file), "-c", str(config), *options])


def test_successful_batch_exits_0_with_summary(tmp_path: Path, node: ScriptedNode) -> None:
    result = submit(tmp_path, node, PAY, "", PAY, PAY)
    assert (result.exit_code, result.stderr) == (0, "")
    assert result.stdout.startswith("3 of 3 committed, in ")


def test_failed_lines_are_shown_and_set_exit_code(tmp_path: Path, node: ScriptedNode) -> None:
    answers: dict[Any, Any] = {"pay": committed(), "sell": aborted("sold out", "bank-a")}
    answers["wait"] = RpcError(OVERLOADED, "too much")
    node.answers["submit"] = lambda method, params: answers[params[1]["bank-a"]]
    result = submit(tmp_path, node, PAY, PAY.replace("pay", "sell"))
    assert result.exit_code == 3
    assert "line 2: ABORTED" in result.stdout
    assert "by bank-a: sold out\n1 of 2 committed, 1 aborted, in " in result.stdout
    result = submit(tmp_path, node, PAY, PAY.replace("pay", "sell"), PAY.replace("pay", "wait"))
    assert result.exit_code == 5
    assert "1 of 3 committed, 1 not attempted, 1 aborted, in " in result.stdout


def test_repeated_reason_is_shown_once_and_counted(tmp_path: Path, node: ScriptedNode) -> None:
    down = "participant 'bank-a' is not connected to this node: start it"
    answers: dict[Any, Any] = {
        "pay": aborted(down, "bank-a"),
        "sell": aborted("sold out", "bank-a"),
        "buy": committed(),
    }
    node.answers["submit"] = lambda method, params: answers[params[1]["bank-a"]]
    lines = [PAY.replace("pay", what) for what in ("pay", "buy", "sell", "pay", "sell", "pay")]
    result = submit(tmp_path, node, *lines)
    *shown, summary = result.stdout.splitlines()
    assert [line.partition(":")[0] for line in shown] == ["line 1", "line 3", "line 4", "line 5", "line 6"]
    same = "same reason as line 1"
    assert [line.partition(" by bank-a: ")[2] for line in shown] == [down, "sold out", same, "sold out", same]
    assert summary.startswith("1 of 6 committed, 5 aborted, in ")
    assert summary.endswith("; most frequent reasons: line 1 (3 lines), line 3 (2 lines)")
    values = [json.loads(line) for line in submit(tmp_path, node, *lines, options=("-o", "json")).stdout.splitlines()]
    assert [value["reason"] for value in values] == [down, "", "sold out", down, "sold out", down]


def test_json_results_follow_input_order(tmp_path: Path, node: ScriptedNode) -> None:
    txid = TxId.new()
    with_txid = json.dumps({"txid": str(txid), "branches": {"bank-a": "pay"}})
    refused = json.dumps({"branches": {"Bank A": "pay"}})
    result = submit(tmp_path, node, PAY, with_txid, refused, options=("-o", "json"))
    values = [json.loads(line) for line in result.stdout.splitlines()]
    assert [value["line"] for value in values] == [1, 2, 3]
    assert [value.get("committed") for value in values] == [True, True, None]
    assert values[1]["txid"] == str(txid)
    assert (result.exit_code, values[2]["error"]["exit_code"]) == (2, 2)


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ('{"branches": {"bank-a" 1}}', ":2:24: not JSON"),
        ("[]", ":2: found a list"),
        ('{"txid": "x", "branches": {"bank-a": 1}}', ":2: 'x' is not a txid"),
    ],
)
def test_invalid_line_fails_before_sending(tmp_path: Path, node: ScriptedNode, line: str, says: str) -> None:
    result = submit(tmp_path, node, PAY, line)
    assert (result.exit_code, result.stdout) == (2, "")
    assert f"pay.jsonl{says}" in result.stderr
    assert not node.asked


@pytest.mark.real_start  # standard input has no name in a forked process
@pytest.mark.parametrize(("source", "sent"), [("pay.jsonl", 0), ("-", 500)])
def test_invalid_byte_in_late_line_reports_what_was_sent(
    tmp_path: Path, node: ScriptedNode, source: str, sent: int
) -> None:
    """A file is validated first. A pipe can be read only once, so the lines before the invalid one run."""
    raw = "\n".join([*[PAY] * 500, PAY.replace("pay", "Müller"), PAY]).encode("cp1252")
    (tmp_path / "pay.jsonl").write_bytes(raw)
    (tmp_path / "cluster.yaml").write_text(CONFIG.format(address=node.address))
    command = [*PROGRAM, "submit", "--many", source, "-c", "cluster.yaml"]
    done = subprocess.run(command, input=raw, cwd=tmp_path, capture_output=True, timeout=120, check=False)
    assert (done.returncode, node.methods.count("submit")) == (2, sent)
    assert b":501: not UTF-8; save the file as UTF-8" in done.stderr
    assert re.findall(rb"(\d+) committed", done.stderr) == ([b"500"] if sent else [])


def test_duplicate_txid_fails_before_sending(tmp_path: Path, node: ScriptedNode) -> None:
    line = json.dumps({"txid": str(TxId.new()), "branches": {"bank-a": "pay"}})
    result = submit(tmp_path, node, line, PAY, line.replace("pay", "sell"))
    assert (result.exit_code, result.stdout) == (2, "")
    assert "pay.jsonl:3: line 1 already uses this txid; each txid must be unique" in result.stderr
    assert not node.asked


def test_empty_file_is_rejected(tmp_path: Path, node: ScriptedNode) -> None:
    result = submit(tmp_path, node, "", "")
    assert (result.exit_code, "is empty; each line" in result.stderr) == (2, True)


def test_txid_option_is_rejected_with_many(tmp_path: Path, node: ScriptedNode) -> None:
    result = submit(tmp_path, node, PAY, options=("--txid", str(TxId.new())))
    assert (result.exit_code, 'add a "txid" to each line' in result.stderr) == (2, True)


def test_batch_accepts_sagas(tmp_path: Path, node: ScriptedNode) -> None:
    node.answers["saga"] = aborted("sold out", "bank-b")
    steps = '{"steps": [{"bank-a": "pay"}, {"bank-b": null}], "references": {"/bank-b": "bank-a.id"}}'
    result = submit(tmp_path, node, PAY, steps)
    assert result.exit_code == 3
    assert "line 2: ABORTED" in result.stdout
    wrong = submit(tmp_path, node, PAY, '{"steps": 7}')
    assert (wrong.exit_code, "pay.jsonl:2: a saga must have the key 'steps'" in wrong.output) == (2, True)


def test_line_with_data_that_looks_like_a_reference_is_refused_alone(tmp_path: Path, node: ScriptedNode) -> None:
    sent = []
    node.answers["saga"] = lambda method, params: sent.append(params[1]) or committed()
    declared = '{"steps": [{"bank-a": "pay"}, {"bank-b": {}}], "references": {"/bank-b/of": "bank-a.id"}}'
    result = submit(tmp_path, node, '{"steps": [{"bank-a": "pay"}, {"bank-b": {"$result": "bank-a.id"}}]}', declared)
    assert result.exit_code == 2
    assert re.search('line 1: refused: .* put "references"', result.stdout)
    assert sent == [{"bank-a": "pay", "bank-b": {"of": {"$result": "bank-a.id"}}}]


def test_progress_bar_appears_only_on_terminal(tmp_path: Path, node: ScriptedNode) -> None:
    assert submit(tmp_path, node, PAY, PAY).stdout.count("\n") == 1
    ours, theirs = pty.openpty()
    command = [*PROGRAM, "submit", "--many", str(tmp_path / "pay.jsonl"), "-c", str(tmp_path / "cluster.yaml")]
    done = subprocess.run(command, stdout=theirs, env={**os.environ, "TERM": "xterm"}, timeout=120, check=False)
    shown = os.read(ours, 65536).decode()
    os.close(ours)
    os.close(theirs)
    assert done.returncode == 0
    assert "2/2" in shown
    assert "2 of 2 committed, in " in shown


@pytest.mark.parametrize("later_ms", [-1, 0, 1])
def test_repeat_is_advised_only_for_keys_newer_than_forgotten_ones(
    tmp_path: Path, node: ScriptedNode, later_ms: int
) -> None:
    answers = {"wait": RpcError(OVERLOADED, "too much"), "old": RpcError(BAD_REQUEST, "too old", {"forgotten": True})}
    node.answers["bind_key"] = lambda method, params: [params[2], True, None, None, True]
    node.answers["submit"] = lambda method, params: answers[params[1]["bank-a"]]
    lines = [
        json.dumps({"key": key, "created_ms": 1_700_000_000_000 + offset_ms, "branches": {"bank-a": key}})
        for key, offset_ms in (("wait", later_ms), ("old", 0))
    ]
    result = submit(tmp_path, node, *lines, options=("--timeout", "2"))
    assert "1 unfinished, 1 forgotten" in result.stdout
    assert ("run the same command again" in result.stdout) == (later_ms > 0)


@pytest.mark.parametrize(
    ("state", "code", "label"), [(1, 7, "1 of 1 committed"), (0, 3, "0 of 1 committed, 1 aborted")]
)
def test_line_that_has_not_completed_is_named(
    tmp_path: Path, node: ScriptedNode, state: int, code: int, label: str
) -> None:
    """The exit code must not be 5, after which a script may submit the line again."""
    node.answers["submit"] = lambda method, params: [state, "", "", 1, 2, None, None, ["bank-a"], None]
    result = submit(tmp_path, node, json.dumps({"branches": {"bank-a": 1}}), options=("--wait", "completed"))
    assert result.exit_code == code
    assert re.search("line 1: .*not yet applied by bank-a", result.stdout)
    assert f"{label} (1 not yet applied by every participant)" in result.stdout
