"""The modules that programs may import declare their public names."""

import importlib
import tomllib

import pytest

from tests.support.paths import ROOT

MODULES = tomllib.loads((ROOT / "scripts" / "modules.toml").read_text(encoding="utf-8"))["public"]


@pytest.mark.parametrize("name", MODULES)
def test_listed_module_declares_its_public_names(name: str) -> None:
    module = importlib.import_module(name)
    assert module.__all__
    assert [each for each in module.__all__ if not hasattr(module, each)] == []
