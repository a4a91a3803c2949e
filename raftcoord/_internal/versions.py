"""The tested versions of the packages whose private names raftcoord uses."""

from __future__ import annotations

import re
from contextlib import suppress
from importlib import metadata
from typing import Final

TESTED: Final = {
    "Django": ("4.2", "6.2"),
    "fastapi": ("0.121", "0.171"),
    "SQLAlchemy": ("2.0", "2.2"),
    "psycopg": ("3.1.8", "3.4"),
}
"""The tested range of each package: lower bound (inclusive) and upper bound (exclusive)."""


def find_untested(*names: str) -> list[str]:
    """Return a warning for each of the named packages (default: all) whose installed version is untested."""
    found = []
    for name in names or TESTED:
        first, end = TESTED[name]
        with suppress(metadata.PackageNotFoundError):
            installed = metadata.version(name)
            if not _parse_version(first) <= _parse_version(installed) < _parse_version(end):
                found.append(f"{name} {installed} is installed, but raftcoord is tested with {name}>={first},<{end}")
    return found


def _parse_version(version: str) -> list[int]:
    return [int(each) for each in re.findall(r"\d+", version)]
