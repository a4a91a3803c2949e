"""The commands that finish an upgrade fail while the cluster lacks the version that they need."""

import pytest

from raftcoord import Client
from raftcoord.api.messages.keys import BoundKey
from raftcoord.config import Config
from raftcoord.core.tables.version import NEWEST
from tests.support.shell import Shell


def test_upgrade_names_nodes_that_lack_the_newest_version(
    config: Config, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    shell = Shell(config)
    assert shell.json("upgrade", "-y") == {"was": NEWEST, "version": NEWEST}
    monkeypatch.setattr("raftcoord_cli.node.NEWEST", NEWEST + 1)  # the node is another process
    refusal = shell.refusal("upgrade", "-y", code=5)
    assert "node n1 " in refusal
    assert f"does not support cluster version {NEWEST + 1}" in refusal


def test_allow_keys_is_refused_before_the_upgrade(
    config: Config, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    shell = Shell(config)
    assert shell.json("txn", "allow-keys", "-y") == {"ended": None}
    monkeypatch.setattr(type(client.admin), "find_key", lambda self, key: BoundKey(None, is_supported=False))
    assert "`raftcoord upgrade`" in shell.refusal("txn", "allow-keys", "-y", code=5)
