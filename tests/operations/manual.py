"""The commands that the pages in docs/operations tell the reader to run."""

from __future__ import annotations

import re

from tests.support.paths import ROOT


def section(page: str, heading: str) -> str:
    """Return the text between a heading and the next one."""
    text = re.split(rf"^#+ {re.escape(heading)}\n", (ROOT / "docs/operations" / page).read_text(), flags=re.M)[1]
    return re.split(r"^##+ ", text, flags=re.M)[0]


def blocks(page: str, heading: str) -> list[tuple[str, str]]:
    """Return the shell blocks of a section, each with the place that it names."""
    found = re.findall(r"^```sh (\w+)\n(.*?)^```", section(page, heading), re.M | re.S)
    assert found
    return found


def commands(page: str, heading: str) -> list[tuple[str, str]]:
    """Return the lines of a section's blocks, each with the place that its block names."""
    return [(place, line.removesuffix(" &&")) for place, block in blocks(page, heading) for line in block.splitlines()]
