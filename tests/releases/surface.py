"""Records in ``surface.json`` what programs could use in a release.

    python -m tests.releases.surface REVISION

The script unpacks that commit and inspects it in a second process. It only adds to a record. A record has these parts:

    names       the public names of the modules in scripts/modules.toml, with their parameters
    commands    the commands, with their options
    imports     the import lines in the README and the docs
    references  the dotted names and ``module:name`` strings in the README and the docs, and the entry points
    programs    the modules that ``python -m`` runs

A module that had no ``__all__`` in the release is recorded with those names of today's ``__all__`` that it had.
"""

from __future__ import annotations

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
from collections.abc import Iterator
from pathlib import Path
from typing import Any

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


def parameters(function: Any) -> list[str]:
    """The parameters that a caller can pass by name."""
    try:
        declared = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return []
    named = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
    return [each.name for each in declared if each.kind in named and each.name != "self"]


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
            yield f"{module_name}:{name}", " ".join(parameters(value)) if _is_ours(value) else ""
            for attribute in dir(value) if inspect.isclass(value) else ():
                if attribute.startswith("_") or not inspect.isroutine(inspect.getattr_static(value, attribute, None)):
                    continue
                if _is_ours(method := getattr(value, attribute)) and f"{name}.{attribute}" not in _CALLBACKS:
                    yield f"{module_name}:{name}.{attribute}", " ".join(parameters(method))


def _is_ours(value: Any) -> bool:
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
