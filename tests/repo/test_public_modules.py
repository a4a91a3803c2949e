"""scripts/modules.toml lists every module that users import, and the public ones declare their names."""

import importlib
import importlib.util
import re
import tomllib
from collections.abc import Iterator

import pytest

from tests.support.paths import ROOT

LISTS = tomllib.loads((ROOT / "scripts" / "modules.toml").read_text(encoding="utf-8"))
MODULES = LISTS["public"]
LISTED = {name for names in LISTS.values() for name in names}
FROM_IMPORT = re.compile(r"\bfrom (raftcoord[\w.]*) import (\([^)]*\)|[\w, ]+)")
NAMED_MODULE = re.compile(r"(?:(?<!\w )import |-m\W+)(raftcoord(?:_cli)?\.[\w.]*\w)")


@pytest.mark.parametrize("name", MODULES)
def test_listed_module_declares_its_public_names(name: str) -> None:
    module = importlib.import_module(name)
    assert module.__all__
    assert [each for each in module.__all__ if not hasattr(module, each)] == []


@pytest.mark.parametrize("name", [*LISTS["tools"], *LISTS["shown"]])
def test_listed_module_exists(name: str) -> None:
    assert is_module(name)


def is_module(name: str) -> bool:
    try:
        return importlib.util.find_spec(name) is not None
    except ModuleNotFoundError:  # its parent is no package
        return False


def find_imported_modules(text: str) -> Iterator[str]:
    """Yield the modules of raftcoord that a page, script or template imports, or runs with ``python -m``."""
    yield from NAMED_MODULE.findall(text)
    for package, names in FROM_IMPORT.findall(text):
        for each in filter(str.strip, names.strip("()").split(",")):
            module = f"{package}.{each.split()[0]}"
            yield module if is_module(module) else package


def test_manual_examples_and_chart_import_only_listed_modules() -> None:
    files = [ROOT / "README.md", *(path for path in (ROOT / "docs").rglob("*") if path.is_file())]
    files.remove(ROOT / "docs" / "CHANGELOG.md")  # its upgrade steps name removed modules
    texts = [path.read_text(encoding="utf-8", errors="replace") for path in files if path.suffix != ".pyc"]
    imported = {name for text in texts for name in find_imported_modules(text)}
    assert {"raftcoord.storage.schema", "raftcoord.node.health"} <= imported  # from the chart and the Containerfile
    assert imported - LISTED == set()
