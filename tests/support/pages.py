"""The pages of the documentation, as tests read them.

Blocks, sections and tables are found on any page, so that pages can be renamed, merged and cut without changing tests.
"""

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

MANUAL: Final = "\n".join(page.read_text(encoding="utf-8") for page in PAGES)
"""The text of all written pages. Each begins with its title, which ends the previous page's last section."""

_BLOCK: Final = re.compile(r"^( *)```([^\n]*)\n(.*?)^\1```$", re.M | re.S)


def blocks(fence: str, first: str = "") -> list[str]:
    """The code of all blocks that follow exactly ``fence`` (such as ``python wait``) and begin with ``first``."""
    found = [re.sub(f"(?m)^{indent}", "", code) for indent, each, code in _BLOCK.findall(MANUAL) if each == fence]
    return [code for code in found if code.startswith(first)]


def block(fence: str, first: str = "") -> str:
    """The only such block, on whatever page it is."""
    found = blocks(fence, first)
    assert len(found) == 1, f"the manual has {len(found)} blocks {fence!r} that begin with {first!r}"
    return found[0]


def source(name: str) -> str:
    """The Python block without a label whose first line is a comment with this file name."""
    return block("python", f"# {name}\n")


def sections(heading: str) -> list[str]:
    """The text under each heading with this title, at any level, up to the next heading."""
    without_code = _BLOCK.sub(lambda found: " " * len(found[0]), MANUAL)  # a comment looks like a heading
    headings = list(re.finditer(r"^#+ (.*)\n", without_code, re.M))
    ends = [*(each.start() for each in headings[1:]), len(MANUAL)]
    return [MANUAL[each.end() : end] for each, end in zip(headings, ends, strict=True) if each[1] == heading]


def section(heading: str, having: str = "") -> str:
    """The only such section. If several have the heading, the pattern ``having`` chooses one by its text."""
    found = [text for text in sections(heading) if re.search(having, text, re.M)]
    assert len(found) == 1, f"the manual has {len(found)} sections {heading!r} that match {having!r}"
    return found[0]


def table_rows(*header: str) -> list[list[str]]:
    """The cells of each row, in all tables whose header begins with these cells."""
    found = []
    for table in re.findall(r"(?:^\|.*\n)+", MANUAL, re.M):
        first, _, *rows = ([cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]] for line in table.splitlines())
        if tuple(first[: len(header)]) == header:
            found += rows
    assert found, f"the manual has no table that begins with {header}"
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
