"""The commands that the manual tells an operator to run."""

import re

from tests.support.pages import section

_PLACED_BLOCK = r"^```sh (\w+)$"


def blocks(heading: str) -> list[tuple[str, str]]:
    """Return the shell blocks of a section, each with the place that it names."""
    return re.findall(rf"{_PLACED_BLOCK}\n(.*?)^```", section(heading, having=_PLACED_BLOCK), re.M | re.S)


def commands(heading: str) -> list[tuple[str, str]]:
    """Return the lines of a section's blocks, each with the place that its block names."""
    return [(place, line.removesuffix(" &&")) for place, block in blocks(heading) for line in block.splitlines()]
