"""The scripts of the Compose file found a ledger once per installation. A stub replaces the command."""

import os
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.deploy.files import DEPLOY

SERVICES = yaml.safe_load((DEPLOY / "compose" / "compose.yaml").read_text())["services"]
STUB = 'raftcoord() { if [ "$1" = found ]; then echo found; [ -z "${FAILS:-}" ]; else touch client.shop.pem; fi; }\n'
AUTHORITY, FOUNDING, BACKUPS = "etc/raftcoord/certs", "var/lib/raftcoord", "var/lib/raftcoord-backups"


@pytest.fixture
def root(tmp_path: Path) -> Path:
    for each in (AUTHORITY, FOUNDING, BACKUPS, "roles"):
        (tmp_path / each).mkdir(parents=True)
    return tmp_path


def up_founds(root: Path, **environment: str) -> bool:
    """Run the services `certs` and `found`, and return whether they called `raftcoord found`."""
    printed = ""
    for script in ((DEPLOY / "compose" / "certs.sh").read_text(), SERVICES["found"]["command"][0].replace("$$", "$")):
        for top in (" /etc/", " /var/", " /roles"):
            script = script.replace(top, f" {root}{top.strip()}")
        done = subprocess.run(
            ["sh", "-ec", STUB + script], env={**os.environ, **environment}, capture_output=True, text=True, timeout=30
        )
        assert done.stderr == ""
        printed += done.stdout
    return printed == "found\n"


def test_nodes_do_not_found_by_themselves() -> None:
    assert all("--no-founding" in SERVICES[name]["command"] for name in ("n1", "n2", "n3"))


def test_founding_is_repeated_only_until_it_succeeds(root: Path) -> None:
    assert [up_founds(root, FAILS="1"), up_founds(root), up_founds(root)] == [True, True, False]


@pytest.mark.parametrize("volume", [AUTHORITY, BACKUPS])
def test_earlier_installation_prevents_the_founding(root: Path, volume: str) -> None:
    (root / volume / "file").touch()
    assert not up_founds(root)
    (root / volume / "file").unlink()
    assert not up_founds(root)
