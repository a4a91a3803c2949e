"""Builds the API reference from the docstrings, as HTML pages with a search that works offline.

    python docs/reference/build.py DIRECTORY    (scripts/docs finds a suitable Python)
    python docs/reference/build.py --markdown   (prints api.md)

pdoc makes the pages. This script selects the public modules, and replaces references such as "See Session.txid." by the
text that they refer to, so that each page is complete.
"""

from __future__ import annotations

import ast
import enum
import inspect
import re
import sys
import textwrap
import tomllib
import warnings
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pdoc
from pdoc import doc, render

MODULES = tomllib.loads(Path(__file__).with_name("modules.toml").read_text(encoding="utf-8"))["public"]

_LINE_LENGTH = 100
_NAMED_TUPLE = re.compile(r"Alias for field number \d+")
_FORWARD = re.compile(
    r"""ForwardRef</span><span class="p">\(</span><span class="s1">'(\w+)'</span><span class="p">\)"""
)
"""The types that pdoc shows for the fields of a NamedTuple."""
_SEE = re.compile(r"See (\w+(?:\.\w+)*)\.(?=\s|$)")
_MADE_FOR_YOU = frozenset(
    (
        *("Transaction", "AsyncTransaction", "Snapshot", "AsyncSnapshot", "Attempt", "AsyncAttempt"),
        *("Lock", "AsyncLock"),
        *("DataManager", "OneNodeCluster"),
    )
)
"""Classes whose objects come from a function. Programs never call their constructors."""

_OF_SQLALCHEMY = frozenset(("sync_session", "sync_session_class"))
"""Members of raftcoord's AsyncSession that SQLAlchemy requires and documents."""

_VARIABLES_FROM = {"raftcoord": "raftcoord.types", "raftcoord.django": "raftcoord.django.current"}
"""Where a module's variables are documented. pdoc does not follow the import of a variable."""

_FIRST = (
    *("Client", "AsyncClient", "Transaction", "AsyncTransaction", "Snapshot", "AsyncSnapshot"),
    *("Attempt", "AsyncAttempt", "Outcome", "NoOutcome"),
)


def without_await(text: str) -> str:
    """The docstring of an asynchronous method, adapted to its synchronous version."""
    return re.sub(r"\b(?:async|await) ", "", text)


def main(directory: Path) -> None:
    """Write the pages to ``directory``. The first one is index.html."""
    modules = _modules()
    here = Path(__file__).parent
    render.configure(docformat="markdown", show_source=False, template_directory=here)
    for name, module in modules.items():
        page = directory / f"{name.replace('.', '/')}.html"
        page.parent.mkdir(parents=True, exist_ok=True)
        page.write_text(_FORWARD.sub(r"\1", render.html_module(module, modules)), encoding="utf-8")
    (directory / "index.html").write_text(render.html_index(modules), encoding="utf-8")
    (directory / "search.js").write_text(render.search_index(modules), encoding="utf-8")


def markdown() -> str:
    """The whole reference as one Markdown page."""
    parts = [
        "# Python API",
        "Generated from the docstrings; do not edit. `scripts/docs` builds an HTML version with a search.",
        "\n".join(f"- [{name}](#module-{name.replace('.', '')})" for name in MODULES),
    ]
    first_module: dict[tuple[str, str], str] = {}
    for name, module in _modules().items():
        parts += [f"## Module {name}", module.docstring]
        repeated, entries = [], []
        for member in module.flattened_own_members:
            if first_module.setdefault(member.taken_from, name) == name:
                entries += _entry(member, f"### {member.name}")
            else:
                repeated.append(f"`{first_module[member.taken_from]}.{member.name}`")
        parts += [f"Also exports {', '.join(repeated)}." if repeated else "", *entries]
    return "\n\n".join(part.strip("\n") for part in parts if part) + "\n"


def _entry(member: doc.Doc[Any], heading: str) -> Iterator[str]:
    yield heading
    if declaration := _declaration(member):
        yield f"```python\n{declaration}\n```"
    yield member.docstring
    if isinstance(member, doc.Class):
        for each in member.own_members:
            is_constructor = each.name == "__init__" and _declaration(each)
            if is_constructor or (not each.name.startswith("_") and (each.docstring or _declaration(each))):
                yield from _entry(each, f"#### `{member.name}.{each.name}`")


def _declaration(member: doc.Doc[Any]) -> str:
    """The signature or the fields as written. ``inspect.signature`` prints types differently in each Python."""
    if not isinstance(member, doc.Function | doc.Class):
        return ""
    try:
        if not member.obj.__module__.startswith("raftcoord"):
            return ""
        node = ast.parse(textwrap.dedent(inspect.getsource(member.obj))).body[0]
    except (AttributeError, OSError, TypeError):  # generated, such as the constructor of a dataclass
        return ""
    if isinstance(node, ast.ClassDef):
        fields = [each for each in node.body if isinstance(each, ast.Assign | ast.AnnAssign)]
        node.body = [each for each in fields if not ast.unparse(each).startswith("_")]
        return ast.unparse(node).removesuffix(":")
    if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        return ""
    return _signature(node, inspect.unwrap(member.obj))


def _signature(node: ast.FunctionDef | ast.AsyncFunctionDef, function: Any) -> str:
    """The signature in short lines, with the values of constants instead of their private names."""
    arguments = node.args
    for index, value in enumerate(function.__defaults__ or ()):
        if type(value) in (int, float, str):
            arguments.defaults[index] = ast.Constant(value)
    for index, argument in enumerate(arguments.kwonlyargs):
        value = (function.__kwdefaults__ or {}).get(argument.arg)
        if type(value) in (int, float, str):
            arguments.kw_defaults[index] = ast.Constant(value)
    node.body = []
    node.decorator_list = [each for each in node.decorator_list if not ast.unparse(each).startswith("tracked(")]
    first, *rest = re.split(r"(?<=,) (?=\**\w+:)", ast.unparse(node).removesuffix(":"))
    lines = first.splitlines()
    for parameter in rest:
        if len(lines[-1]) + len(parameter) < _LINE_LENGTH:
            lines[-1] += f" {parameter}"
        else:
            lines.append(f"    {parameter}")
    return "\n".join(lines)


def _modules() -> dict[str, doc.Module]:
    warnings.filterwarnings("ignore", "Error parsing type annotation")  # pdoc then shows the annotation as written
    modules = {name: _module(name) for name in MODULES}
    for module in modules.values():
        _fill_in(module, modules["raftcoord"])
    return modules


def _module(name: str) -> doc.Module:
    imported = import_module(name)
    for each in imported.__all__:
        setattr(imported, each, getattr(imported, each))  # pdoc does not see names that are imported at first use
    module = doc.Module(imported)
    if name == "raftcoord":
        module.members = dict(sorted(module.members.items(), key=_rank))
    if name in _VARIABLES_FROM:
        origin = doc.Module(import_module(_VARIABLES_FROM[name]))
        for alias in module.variables:
            alias.docstring = alias.docstring or getattr(origin.get(alias.name), "docstring", "")
    for each in _classes(module):
        _take_in(each)
    module.docstring = module.docstring.partition("\n\nTheory of operation.")[
        0
    ]  # the rest is for developers of raftcoord
    return module


def _rank(item: tuple[str, doc.Doc[object]]) -> tuple[int, int]:
    """The order of the names: the entry points first, the errors last."""
    name, member = item
    is_error = isinstance(member, doc.Class) and issubclass(member.obj, Exception)
    return (1 + is_error, 0) if name not in _FIRST else (0, _FIRST.index(name))


def _classes(module: doc.Module) -> Iterator[doc.Class]:
    return (each for each in module.flattened_own_members if isinstance(each, doc.Class))


def _take_in(shown: doc.Class) -> None:
    """Show members inherited from an undocumented class of raftcoord as members of the class itself."""
    members = list(shown.own_members)
    for (module, _), inherited in shown.inherited_members.items():
        if module.startswith("raftcoord.") and module not in MODULES:
            members += inherited
    for member in members:
        if member.name == "__init__" and (not shown.obj.__init__.__doc__ or issubclass(shown.obj, tuple)):
            member.docstring = ""  # pdoc uses the docstring of a base class, or Python's text for every NamedTuple
    shown.own_members = [member for member in members if _is_shown(shown, member)]


def _is_shown(shown: doc.Class, member: doc.Doc[object]) -> bool:
    if isinstance(member, doc.Variable):  # the constructor shows all fields, so keep only those with a description
        says_more = member.docstring and not _NAMED_TUPLE.fullmatch(member.docstring)
        return issubclass(shown.obj, enum.Enum) or (bool(says_more) and member.name not in _OF_SQLALCHEMY)
    return member.name != "__init__" or shown.name not in _MADE_FOR_YOU


def _fill_in(module: doc.Module, main_page: doc.Module) -> None:
    """Replace "See X.y." by the text of X.y, without ``await`` for synchronous methods."""
    for each in _classes(module):
        for member in each.own_members:
            while seen := _SEE.match(member.docstring):
                target = module.get(seen[1]) or main_page.get(seen[1])
                if target is None:
                    break
                text = target.docstring if each.name.startswith("Async") else without_await(target.docstring)
                member.docstring = f"{text}\n\n{member.docstring[seen.end() :].strip()}".strip()


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: python docs/reference/build.py DIRECTORY | --markdown")
    if sys.argv[1] == "--markdown":
        sys.stdout.write(markdown())
    else:
        main(Path(sys.argv[1]))
        print(f"{sys.argv[1]}/index.html (pdoc {pdoc.__version__})")
