"""The recipes for keys that users have pasted from the manual of release 0.9.0."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any


def pasted_program(title: str) -> dict[str, Any]:
    """Run the recipe with this title, and return the names that it defines."""
    text = Path(__file__).with_name("submit-recipes-of-d79149e5.txt").read_text(encoding="utf-8")
    (source,) = re.findall(rf"^```python {title}\n(.*?)^```$", text, re.M | re.S)
    names: dict[str, Any] = {}
    exec(source, names)
    return names
