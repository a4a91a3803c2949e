"""An option that takes one value and is given several times."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from raftcoord import Config
from raftcoord_cli.main import main


@pytest.mark.parametrize(
    "command", [["init"], ["down"], ["node", "stop", "n1"], ["bench", "decide"], ["resource", "ls"]]
)
def test_repeated_config_option_is_rejected(command: list[str], tmp_path: Path) -> None:
    result = CliRunner().invoke(main, [*command, "-c", str(tmp_path / "a.yaml"), f"--config={tmp_path / 'b.yaml'}"])
    assert result.exit_code == 2
    assert "-c is given 2 times" in result.output
    assert not list(tmp_path.iterdir())


def test_repeated_option_warns_and_uses_last_value(tmp_path: Path) -> None:
    file = str(tmp_path / "cluster.yaml")
    result = CliRunner().invoke(main, ["init", "--name", "a", "-c", file, "--name", "b", "-c", file])
    assert result.exit_code == 0
    assert "--name is given 2 times; the last value is used" in result.output
    assert Config.load(file).cluster == "b"
