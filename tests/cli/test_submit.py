"""raftcoord submit: the exit code and the message for one transaction."""

import json
import os
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftcoord import State, TxId
from raftcoord._internal.abort_reasons import LOST_CODE, LOST_REASON
from raftcoord.errors import DecisionLost
from raftcoord.rpc import codes
from raftcoord_cli.main import main
from tests.cli.sample_input import CONFIG, PAY
from tests.client.scripted_node import SILENCE, ScriptedNode, aborted
from tests.support.shell import PROGRAM, Terminal


def submit(directory: Path, node: ScriptedNode, *options: str, text: str = PAY) -> Result:
    config, file = directory / "cluster.yaml", directory / "pay.json"
    config.write_text(CONFIG.format(address=node.address))
    file.write_text(text)
    return CliRunner().invoke(main, ["submit", str(file), "-c", str(config), *options])


@pytest.mark.parametrize(("txid", "exit_code"), [(None, 5), ("0123456789ab7def8123456789abcdef", 4)])
def test_only_explicit_txid_is_in_doubt_after_recovery(
    tmp_path: Path,
    node: ScriptedNode,
    txid: str | None,
    exit_code: int,
) -> None:
    node.answers["submit"] = lambda method, params: codes.to_rpc(DecisionLost(TxId(params[0]), LOST_REASON))
    node.answers["resolve"] = [int(State.FORGOTTEN), LOST_REASON, "", 3, 7, None, LOST_CODE]
    result = submit(tmp_path, node, *(["--txid", txid] if txid else []))
    assert result.exit_code == exit_code, result.output
    assert ("nothing was attempted" in result.output) is (txid is None)


def test_json_output_includes_abort_cause(tmp_path: Path, node: ScriptedNode) -> None:
    node.answers["submit"] = [*aborted("[sold-out] there is no tea", "bank-a"), "voted-no", "sold-out"]
    result = submit(tmp_path, node, "-o", "json")
    assert result.exit_code == 3
    found = json.loads(result.stdout)
    assert (found["cause"], found["code"]) == ("voted-no", "sold-out")


@pytest.mark.parametrize("options", [[], ["--many"]])
def test_payloads_is_synonym_of_branches(tmp_path: Path, node: ScriptedNode, options: list[str]) -> None:
    assert submit(tmp_path, node, *options, text=PAY.replace("branches", "payloads")).exit_code == 0
    assert dict(node.asked)["submit"][1] == {"bank-a": "pay"}


def test_wait_is_explained_on_terminal_only(
    tmp_path: Path, node: ScriptedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftcoord_cli.submit._NOTICE_DELAY_S", 0, raising=False)
    assert submit(tmp_path, node, "--wait=decided").stderr == ""
    node.answers["submit"] = SILENCE
    ours, theirs = os.openpty()
    with subprocess.Popen([*PROGRAM, "submit", "pay.json"], cwd=tmp_path, stderr=theirs) as process:
        try:
            Terminal(ours).shows(b"waiting for a majority of the nodes and for the participants' votes (timeout: 10 s)")
        finally:
            process.kill()
            os.close(ours)
            os.close(theirs)
