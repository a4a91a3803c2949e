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

from raftcoord.steps.captures import find_wrapped_function_names, hash_used_values
from raftcoord.values import modules


def compute_variant(function: Callable[..., Any]) -> str:
    """Return a string that distinguishes local functions created from the same ``def``.

    It contains a hash of the captured values and the names of any wrapped functions. It is "" for a non-local function.
    """
    if "<locals>" not in getattr(function, "__qualname__", ""):
        return ""
    return " ".join([hash_used_values(function), *sorted(find_wrapped_function_names(inspect.unwrap(function)))])


def are_different(qualname: str, one: str, other: str) -> bool:
    """Return whether two variants of a local function are separate operations.

    ``one`` and ``other`` are unequal results of ``compute_variant``. They are separate operations if each wraps a
    function that the other does not wrap, or if both are assigned to global variables.
    """
    ours, theirs = set(one.split()[1:]), set(other.split()[1:])
    if ours - theirs and theirs - ours:
        return True
    return {one, other} <= {
        compute_variant(each)
        for module in list(sys.modules.values())
        for each in list(modules.get_namespace(module).values())
        if type(each) is FunctionType and each.__qualname__ == qualname
    }
