"""Tools such as ``help``, ``mock.create_autospec`` and pydantic evaluate annotations, so none of ours may raise."""

import inspect
import pkgutil
import tomllib
import typing
from collections.abc import Iterator
from importlib import import_module
from types import FunctionType

import pytest

import raftcoord
from tests.support.new_process import NewProcess
from tests.support.paths import ROOT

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


def is_ours(each: object) -> bool:
    """A subclass of SQLAlchemy's Session inherits annotations that cannot be resolved."""
    if isinstance(each, type) and any(base.__module__.startswith("sqlalchemy.") for base in each.__mro__):
        return False
    return isinstance(each, FunctionType | type) and each.__module__.startswith("raftcoord")


def list_unresolved_hints() -> list[str]:
    import django
    from django.conf import settings

    settings.configure(INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "raftcoord.django"])
    django.setup()
    failures = []
    for module in map(import_module, tomllib.loads((ROOT / "scripts/modules.toml").read_text())["public"]):
        for name in module.__all__:
            public = inspect.unwrap(getattr(module, name))
            members = inspect.getmembers_static(public) if inspect.isclass(public) else []
            methods = [getattr(each, "fget", getattr(each, "__func__", each)) for _, each in members]
            for each in (public, *methods):
                if is_ours(each):
                    try:
                        typing.get_type_hints(each)
                    except NameError as error:
                        failures.append(f"{module.__name__}.{name}: {each.__qualname__}: {error}")
    return failures


@pytest.mark.slow("imports every public module")
def test_type_hints_of_public_names_can_be_resolved(in_new_process: NewProcess) -> None:
    assert in_new_process(list_unresolved_hints) == []
