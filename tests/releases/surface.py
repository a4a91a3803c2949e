"""Records in ``surface.json`` what programs could use in a release.

    python -m tests.releases.surface REVISION

The script unpacks that commit and inspects it in a second process. It only adds to a record. A record has these parts:

    names       the public names of the modules in scripts/modules.toml, with their signatures
    commands    the commands, with their options
    imports     the import lines in the README and the docs
    references  the dotted names and ``module:name`` strings in the README and the docs, and the entry points
    programs    the modules that ``python -m`` runs

A module that had no ``__all__`` in the release is recorded with those names of today's ``__all__`` that it had.
The two oldest records also list libraries' methods and unexported helpers, with only the names of their parameters.
"""

from __future__ import annotations

import enum
import importlib
import inspect
import json
import os
import pkgutil
import re
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator, Mapping, Set
from pathlib import Path
from typing import Any, NamedTuple

import click

ROOT = Path(__file__).parents[2]
RECORDED = Path(__file__).with_name("surface.json")
_LISTED = tomllib.loads((ROOT / "scripts" / "modules.toml").read_text(encoding="utf-8"))
MODULES: list[str] = _LISTED["public"] + _LISTED["legacy"]

_CALLBACKS = {"Worker.arrived", "Worker.connected", "Worker.disconnected", "Worker.enqueue"}
"""Methods that only raftcoord's own connections call. They are not part of the surface."""

_IMPORT = re.compile(r"\bfrom raftcoord[\w.]* import (?:\([^)]*\)|\w+(?: as \w+)?(?:, \w+)*)|\bimport raftcoord[\w.]*")
_REFERENCE = re.compile(r"\braftcoord(?:\.\w+)+(?::\w+)?")
_PROGRAM = re.compile(r"-m (raftcoord[\w.]*\w)")


class Parameter(NamedTuple):
    position: int | None
    can_be_named: bool
    default: str


def signature(function: Any) -> str:
    """The parameters in Python's notation, separated by spaces: ``a / b=1 * c=None **kwargs``."""
    try:
        declared = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return ""
    if inspect.isclass(function) and is_ours(function.__init__) and [each.name for each in declared] == ["_", "__"]:
        return signature(function.__init__)  # __new__ ignores the arguments
    words: dict[int, list[str]] = {kind: [] for kind in range(inspect.Parameter.VAR_KEYWORD + 1)}
    for each in declared:
        if each.name != "self":
            default = "" if each.default is each.empty else f"={_describe(each.default)}"
            words[each.kind].append(each.name + default)
    positional, either, args, keyword, kwargs = words.values()
    star = ["*args"] if args else ["*"] * bool(keyword)
    return " ".join(positional + ["/"] * bool(positional) + either + star + keyword + ["**kwargs"] * bool(kwargs))


def _describe(default: Any) -> str:
    """A default as one word that is the same in every process. Functions and other objects give ``...``."""
    if isinstance(default, enum.Enum):
        return _describe(default.value)
    if default is None or isinstance(default, int | float | str | bytes):
        return repr(default).replace(" ", r"\x20")
    if isinstance(default, type):
        return default.__name__
    if isinstance(default, tuple | list):
        return f"({','.join(map(_describe, default))})"
    if isinstance(default, Set | Mapping):
        items = default.items() if isinstance(default, Mapping) else default
        return f"{{{','.join(sorted(map(_describe, items)))}}}"
    return "..."


def parse(text: str) -> dict[str, Parameter]:
    found: dict[str, Parameter] = {}
    has_position = True
    for word in text.split():
        name, _, default = word.partition("=")
        if name == "/":
            found = {key: each._replace(can_be_named=False) for key, each in found.items()}
        elif name.startswith("*"):
            if name != "*":
                found[name] = Parameter(len(found) if name == "*args" else None, False, "...")
            has_position = False
        else:
            found[name] = Parameter(len(found) if has_position else None, True, default)
    return found


def find_breaks(released: str, current: str) -> Iterator[tuple[str, str]]:
    """Yield each parameter that changes or fails a call of the released signature, with the reason."""
    remaining = parse(current)
    by_position = {each.position: name for name, each in remaining.items()}
    for name, old in parse(released).items():
        is_anonymous = not old.can_be_named and name.isidentifier()
        new = remaining.pop(by_position.get(old.position, "") if is_anonymous else name, None)
        if new is None:
            yield name, "is gone"
            continue
        if old.position not in (None, new.position):
            yield name, "is keyword-only" if new.position is None else "has moved"
        if old.can_be_named and not new.can_be_named:
            yield name, "is positional-only"
        if old.default not in ("", new.default):
            yield name, f"defaults to {new.default or 'nothing'} instead of {old.default}"
    yield from ((name, "is new and required") for name, new in remaining.items() if not new.default)


def commands() -> dict[str, str]:
    """Each command with its options, separated by spaces. Aliases that the help omits are not listed."""

    def below(command: click.Command, path: str) -> Iterator[tuple[str, str]]:
        yield path, " ".join(options(command))
        if isinstance(command, click.Group):
            context = click.Context(command, info_name=path)
            for name in command.list_commands(context):
                subcommand = command.get_command(context, name)
                assert subcommand is not None
                yield from below(subcommand, f"{path} {name}".strip())

    return dict(below(importlib.import_module("raftcoord_cli.main").main, ""))


def options(command: click.Command) -> list[str]:
    return sorted(option for each in command.params for option in each.opts if option.startswith("-"))


def _names(checkout: Path, exported: dict[str, list[str]]) -> Iterator[tuple[str, str]]:
    for module_name, names_today in exported.items():
        path = checkout.joinpath(*module_name.split("."))
        if not path.is_dir() and not path.with_suffix(".py").exists():
            continue
        module = importlib.import_module(module_name)
        assert Path(module.__file__).is_relative_to(checkout), module
        for name in getattr(module, "__all__", None) or [name for name in names_today if hasattr(module, name)]:
            value = getattr(module, name)
            yield f"{module_name}:{name}", signature(value) if is_ours(value) else ""
            for attribute in dir(value) if inspect.isclass(value) else ():
                if attribute.startswith("_") or not inspect.isroutine(inspect.getattr_static(value, attribute, None)):
                    continue
                if is_ours(method := getattr(value, attribute)) and f"{name}.{attribute}" not in _CALLBACKS:
                    yield f"{module_name}:{name}.{attribute}", signature(method)


def is_ours(value: Any) -> bool:
    """False for what comes from Python or a library, whose parameters change with their versions."""
    return (getattr(value, "__module__", None) or "").startswith("raftcoord")


def _resolves(reference: str) -> bool:
    """False for a name that only looks like one of Python, such as a logger or a table."""
    try:
        pkgutil.resolve_name(reference)
    except (ImportError, AttributeError):
        return False
    return True


def _inspect(checkout: Path, exported: dict[str, list[str]]) -> dict[str, Any]:
    """The record of the release in ``checkout``, which must be first on the module path."""
    pages = [checkout / "README.md", *checkout.glob("docs/**/*.md"), *checkout.glob("docs/examples/**/*.py")]
    # "names" covers the API reference, whose docstrings also mention private modules.
    text = "\n".join(page.read_text(encoding="utf-8") for page in pages if "api" not in (page.stem, page.parent.name))
    project = tomllib.loads((checkout / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    groups = [project["scripts"], *project.get("entry-points", {}).values()]
    entry_points = [target for group in groups for target in group.values()]
    mains = [".".join(path.parent.relative_to(checkout).parts) for path in checkout.glob("raftcoord/**/__main__.py")]
    return {
        "names": dict(_names(checkout, exported)),
        "commands": commands(),
        "imports": sorted({" ".join(line.split()) for line in _IMPORT.findall(text)}),
        "references": sorted({*filter(_resolves, _REFERENCE.findall(text)), *entry_points}),
        "programs": sorted({*_PROGRAM.findall(text), *mains}),
    }


def record(revision: str) -> None:
    """Add the surface of the commit ``revision`` to surface.json."""
    exported = {name: importlib.import_module(name).__all__ for name in MODULES}
    with tempfile.TemporaryDirectory() as directory:
        checkout = Path(directory).resolve()
        archive = subprocess.check_output(["git", "-C", ROOT, "archive", revision])
        subprocess.run(["tar", "-x", "-C", checkout], input=archive, check=True)
        cli = checkout / "cli" / "raftcoord_cli"
        (checkout / "raftcoord_cli").symlink_to(cli if cli.is_dir() else cli.parent)
        output = subprocess.check_output(
            [sys.executable, "-P", __file__, "--inspect", checkout],
            input=json.dumps(exported).encode(),
            env={**os.environ, "PYTHONPATH": str(checkout)},
        )
    records = json.loads(RECORDED.read_text(encoding="utf-8"))
    release = records.setdefault(revision, {})
    for part, entries in json.loads(output).items():
        if isinstance(entries, dict):
            release[part] = entries | release.get(part, {})
        else:
            release[part] = sorted({*entries, *release.get(part, ())})
    RECORDED.write_text(json.dumps(records, indent=1, sort_keys=True) + "\n", encoding="utf-8")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["--inspect", directory]:
            json.dump(_inspect(Path(directory), json.load(sys.stdin)), sys.stdout)
        case [revision]:
            record(revision)
        case _:
            sys.exit("usage: python -m tests.releases.surface REVISION")
