"""``raftcoord upgrade`` fails while the nodes cannot reach the command's own cluster version."""

from __future__ import annotations

import pytest

from raftcoord import Client
from raftcoord.config import Config
from raftcoord.core.tables.version import NEWEST
from tests.support.shell import Shell


def test_upgrade_names_nodes_that_lack_the_newest_version(
    config: Config, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    shell = Shell(config)
    assert shell.json("upgrade", "-y") == {"was": NEWEST, "version": NEWEST}
    monkeypatch.setattr("raftcoord.core.tables.version.NEWEST", NEWEST + 1)  # the node is another process
    refusal = shell.refusal("upgrade", "-y", code=5)
    assert "node n1 " in refusal
    assert f"does not support cluster version {NEWEST + 1}" in refusal
