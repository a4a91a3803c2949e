"""``import raftcoord`` gives the whole public API, and little else until it is used."""

import subprocess
import sys
from importlib.metadata import version

import pytest

import raftcoord
from tests.support.paths import ROOT

pytestmark = pytest.mark.real_start


def test_all_public_names_exist() -> None:
    for name in raftcoord.__all__:
        assert getattr(raftcoord, name) is not None
    assert set(raftcoord.__all__) <= set(dir(raftcoord))
    assert raftcoord.COMMIT is raftcoord.Verdict.COMMIT
    assert raftcoord.ABORT is raftcoord.Verdict.ABORT


def test_unknown_name_raises_attribute_error() -> None:
    with pytest.raises(AttributeError, match="no attribute 'Cilent'"):
        _ = raftcoord.Cilent


def test_version_matches_distribution() -> None:
    assert raftcoord.__version__ == version("raftcoord")


def test_sync_client_has_its_own_docstrings() -> None:
    assert "seconds (0.001 to 600)" in (raftcoord.Client.submit.__doc__ or "")
    texts = {name: getattr(raftcoord.Client, name).__doc__ or "" for name in dir(raftcoord.Client) if name[0] != "_"}
    assert not [name for name, text in texts.items() if text.startswith("See AsyncClient.") or "await " in text]


def test_import_does_not_load_heavy_modules() -> None:
    program = (
        "import sys, raftcoord; raftcoord.TxId.new(); "
        "print(*sorted({'asyncio', 'msgpack', 'yaml', 'pysyncobj', 'sqlite3', 'click'} & set(sys.modules)))"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, timeout=20, check=True
    )
    assert done.stdout.strip() == ""
