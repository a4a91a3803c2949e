"""Distinguishes keyed functions that a decorator or factory created from the same ``def``.

A function that is defined in each request can capture other values in a retry. So different values do not prove
that a key belongs to another operation.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from types import FunctionType
from typing import Any

from raftcoord.api import modules
from raftcoord.steps.captures import hash_used_values, wrapped_names


def compute_variant(function: Callable[..., Any]) -> str:
    """Return a local function's captured-value hash and wrapped function names, or "" for other functions."""
    if "<locals>" not in getattr(function, "__qualname__", ""):
        return ""
    return " ".join([hash_used_values(function), *sorted(wrapped_names(inspect.unwrap(function)))])


def are_different(qualname: str, one: str, other: str) -> bool:
    """Return whether two unequal variants wrap different functions, or are both assigned to global variables."""
    ours, theirs = set(one.split()[1:]), set(other.split()[1:])
    if ours - theirs and theirs - ours:
        return True
    return {one, other} <= {
        compute_variant(each)
        for module in list(sys.modules.values())
        for each in list(modules.namespace(module).values())
        if type(each) is FunctionType and each.__qualname__ == qualname
    }
