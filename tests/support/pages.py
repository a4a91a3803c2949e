"""The pages of the documentation, as tests read them."""

from __future__ import annotations

import os
import re
from typing import Any, Final

from tests.support.paths import ROOT

README: Final = ROOT / "README.md"
INDEX: Final = ROOT / "docs" / "README.md"
API_PAGES: Final = tuple(sorted((ROOT / "docs" / "reference" / "api").glob("*.md")))
GENERATED: Final = (
    *(ROOT / "docs" / "reference" / f"{name}.md" for name in ("api", "commands", "metrics", "roles")),
    *API_PAGES,
)
PAGES: Final = (README, *(page for page in sorted((ROOT / "docs").rglob("*.md")) if page not in GENERATED))


def blocks(fence: str, first: str = "") -> list[str]:
    """The code of all blocks that follow exactly ``fence`` (such as ``python wait``) and begin with ``first``."""
    found = []
    for page in PAGES:
        found += re.findall(rf"^```{re.escape(fence)}\n(.*?)^```$", page.read_text(encoding="utf-8"), re.M | re.S)
    return [block for block in found if block.startswith(first)]


def block(fence: str, first: str = "") -> str:
    """The only such block, on whatever page it is."""
    (found,) = blocks(fence, first)
    return found


def program(kind: str) -> dict[str, Any]:
    """Run the block that follows ``python KIND``, and return the names that it defines."""
    names: dict[str, Any] = {}
    exec(block(f"python {kind}"), names)
    return names


def check_generated(name: str, text: str) -> None:
    """``docs/reference/NAME.md`` is ``text``. With RAFTCOORD_WRITE_PAGES=1 it is written."""
    path = ROOT / "docs" / "reference" / f"{name}.md"
    if os.environ.get("RAFTCOORD_WRITE_PAGES") == "1":
        path.write_text(text, encoding="utf-8")
    assert path.read_text(encoding="utf-8") == text, (
        f"{path} is out of date: run this test with RAFTCOORD_WRITE_PAGES=1"
    )
