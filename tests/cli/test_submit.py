"""raftcoord submit: the exit code and the message for one transaction."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftcoord import InDoubt, State, TxId
from raftcoord._internal.abort_reasons import LOST_REASON
from raftcoord.rpc import codes
from raftcoord_cli.main import main
from tests.cli.sample_input import CONFIG, PAY
from tests.client.scripted_node import ScriptedNode, aborted


def submit(directory: Path, node: ScriptedNode, *options: str) -> Result:
    config, file = directory / "cluster.yaml", directory / "pay.json"
    config.write_text(CONFIG.format(address=node.address))
    file.write_text(PAY)
    return CliRunner().invoke(main, ["submit", str(file), "-c", str(config), *options])


@pytest.mark.parametrize(("txid", "exit_code"), [(None, 5), ("0123456789ab7def8123456789abcdef", 4)])
def test_only_explicit_txid_is_in_doubt_after_recovery(
    tmp_path: Path,
    node: ScriptedNode,
    txid: str | None,
    exit_code: int,
) -> None:
    node.answers["submit"] = lambda method, params: codes.to_rpc(InDoubt(TxId(params[0]), LOST_REASON))
    node.answers["resolve"] = [int(State.FORGOTTEN), LOST_REASON, "", 3, 7]
    result = submit(tmp_path, node, *(["--txid", txid] if txid else []))
    assert result.exit_code == exit_code, result.output
    assert ("nothing was attempted" in result.output) is (txid is None)


def test_json_output_includes_abort_cause(tmp_path: Path, node: ScriptedNode) -> None:
    node.answers["submit"] = aborted("[sold-out] there is no tea", "bank-a")
    result = submit(tmp_path, node, "-o", "json")
    assert result.exit_code == 3
    found = json.loads(result.stdout)
    assert (found["cause"], found["code"]) == ("voted-no", "sold-out")
