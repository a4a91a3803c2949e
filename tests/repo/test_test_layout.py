"""The tests form one package, and share code only through helper modules."""

from __future__ import annotations

import re

import pytest

from tests.support.paths import ROOT

FILES = sorted((ROOT / "tests").rglob("*.py"))

# A regular expression, because parsing all files takes seconds.
IMPORT = re.compile(r"^ *(?:from tests\b\S* import (?:\([^)]*\)|.*)|import tests\b.*)", re.MULTILINE)


def imports_of_test_modules(source: str) -> list[str]:
    return [statement for statement in IMPORT.findall(source) if re.search(r"\btest_\w", statement)]


def test_no_module_imports_a_test_module() -> None:
    found = {path: imports_of_test_modules(path.read_text(encoding="utf-8")) for path in FILES}
    violations = [f"{path.relative_to(ROOT)}: {line}" for path, lines in found.items() for line in lines]
    assert not violations, "move shared code to a helper module, conftest.py or tests/support"


@pytest.mark.parametrize(
    "source",
    [
        "from tests.node.test_http import World",
        "    from tests.node import world, test_http",
        "from tests.node import (\n    world,\n    test_http,\n)",
        "import tests.node.test_http",
    ],
)
def test_every_form_of_import_is_detected(source: str) -> None:
    assert imports_of_test_modules(source) == [source]


def test_every_folder_is_a_package() -> None:
    assert not {path.parent for path in FILES if not path.with_name("__init__.py").exists()}


def test_no_module_extends_the_import_path() -> None:
    edit = re.compile(r"sys\.path\.(?:append|extend|insert)\(")
    assert not [path for path in FILES if edit.search(path.read_text(encoding="utf-8"))]
