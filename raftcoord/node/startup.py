"""Imports a node's modules quickly, in a process that runs only that node."""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, cast


@contextmanager
def importing_node() -> Iterator[None]:
    """Suspend garbage collection, which finds nothing during imports, and hide the package cryptography.

    PySyncObj imports that package if it is installed, for an encryption that raftcoord does not use.
    """
    modules = cast("dict[str, Any]", sys.modules)
    is_hidden = modules.setdefault("cryptography", None) is None
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if is_hidden:
            del modules["cryptography"]
        if was_enabled:
            gc.enable()
