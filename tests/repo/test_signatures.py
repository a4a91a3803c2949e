"""Tools such as ``help`` and ``mock.create_autospec`` evaluate annotations, so none of ours may raise.

A module that imports a name only for type checkers needs ``from __future__ import annotations``.
"""

import inspect
import pkgutil
from collections.abc import Iterator
from importlib import import_module
from types import FunctionType

import pytest

import raftcoord
from tests.support.new_process import NewProcess

NEED_DJANGO = ("raftcoord.django.", "raftcoord.tools.django_services.views")
"""These modules can be imported only in a Django project."""


def list_definitions(module_name: str) -> Iterator[object]:
    """Yield the module's own functions and classes, and the methods of those classes."""
    for each in list(vars(import_module(module_name)).values()):  # a lazy import can add a submodule
        if issubclass(type(each), FunctionType | type) and each.__module__ == module_name:
            yield each
            members = (getattr(member, "__func__", member) for member in vars(each).values())
            yield from filter(inspect.isfunction, members)


def list_failures() -> list[str]:
    failures = []
    for module in pkgutil.walk_packages(raftcoord.__path__, "raftcoord."):
        if module.name.endswith("__main__") or module.name.startswith(NEED_DJANGO):
            continue
        for each in list_definitions(module.name):
            try:
                inspect.get_annotations(each)  # type: ignore[arg-type]
            except Exception as error:
                failures.append(f"{module.name}: {each}: {error}")
    return failures


@pytest.mark.slow("imports every module")
def test_annotations_can_be_read(in_new_process: NewProcess) -> None:
    failures = in_new_process(list_failures)
    assert not failures, "\n".join(failures)
