"""The reference lists exactly the differences that the differential tests accept."""

from __future__ import annotations

import ast
import re
from importlib import import_module
from pathlib import Path

from tests.support.paths import ROOT


def declares_listed(path: Path) -> bool:
    assigned = (getattr(node, "targets", [getattr(node, "target", None)]) for node in ast.parse(path.read_text()).body)
    return any(getattr(target, "id", "") == "LISTED" for targets in assigned for target in targets)


def test_page_lists_every_accepted_difference() -> None:
    names = [path.stem for path in Path(__file__).parent.glob("*.py") if declares_listed(path)]
    accepted = {title for name in names for title in import_module(f"{__package__}.{name}").LISTED.values()}
    page = (ROOT / "docs/reference/differences.md").read_text()
    assert set(re.findall(r"^\| \*\*(.+?)\*\* \|", page, re.MULTILINE)) == accepted
