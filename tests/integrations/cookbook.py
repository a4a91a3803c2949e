"""Runs the recipes of docs/guides/sqlalchemy.md as they are written."""

import importlib
import re
import sys
from pathlib import Path
from typing import Any

import pytest

from raftcoord.config import Config
from tests.integrations.shop import Shop, url
from tests.support.paths import ROOT

RECIPES = Path(__file__).parent / "recipes"
DOCS = ROOT / "docs" / "guides" / "sqlalchemy.md"


def shown(name: str) -> None:
    """Assert that the docs contain recipes/``name``.py word for word."""
    blocks = re.findall(r"^```python\n(.*?)^```$", DOCS.read_text(), re.MULTILINE | re.DOTALL)
    assert (RECIPES / f"{name}.py").read_text() in blocks


def run(name: str, patch: pytest.MonkeyPatch, config: Config, shop: Shop, drivers: tuple[str, str]) -> Any:
    """Import and return the recipe, after setting its database URLs and changing to cluster.yaml's directory."""
    assert config.path is not None
    patch.chdir(config.path.parent)
    patch.setenv("RAFTCOORD_CONFIG", str(config.path))
    patch.syspath_prepend(str(RECIPES))
    for variable, bank, driver in zip(("BILLING_URL", "ORDERS_URL"), shop.all(), drivers, strict=False):
        patch.setenv(variable, url(bank, driver))
    for module in (name, "model"):
        patch.delitem(sys.modules, module, raising=False)
    return importlib.import_module(name)
