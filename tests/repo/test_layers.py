"""Which folder may import which. Lazy imports, and those for annotations, count too."""

import ast
from collections.abc import Iterator, Sequence
from functools import cache
from graphlib import TopologicalSorter

import pytest

from tests.support.paths import ROOT
from tests.support.sources import list_product_files, tree_of

pytestmark = pytest.mark.slow("the first of these tests parses every source file")

PACKAGES = (
    "limits",
    "errors",
    "_internal",
    "types",
    "values",
    "tls",
    "databases",
    "config core",
    "rpc storage",
    "telemetry",
    "api consensus processes",
    "outbox participants",
    "steps",
    "resolver",
    "client",
    "background integrations node",
    "admin fastapi",
    "testing",
    "django flask",
    "tools",
    "raftcoord_cli",
)
"""A package imports only from earlier rows, and from itself."""

FOLDERS = {
    "_internal": "env portable files logs concurrency parsing",
    "core": "tables",
    "api": "answers payloads fields messages reports",
    "consensus": "engine pysyncobj",
    "participants": (
        "interface payloads managed sql worker django sqlalchemy redis mongodb participant_under_test http sqlite "
        "database steps serve conformance"
    ),
    "steps": "interfaces functions home jobs keys transaction",
    "client": "transport",
    "integrations": "shared",
    "node": "timers shutdown access ledger participants locks transactions handlers rpc node http",
    "tools": "database_servers django_services history drills sim lab bench demos",
    "raftcoord_cli": "terminal",
}
"""Within a package, a folder or file imports only those to its left. The unnamed ones share the last place."""

EXCEPTIONS = {
    ("raftcoord.errors", "raftcoord.types"),
    ("raftcoord.testing.plugin", "raftcoord"),
    ("raftcoord.testing.plugin", "raftcoord.django.testing"),
    ("raftcoord.testing.plugin", "raftcoord.flask.testing"),
    ("raftcoord.participants.participant_under_test", "raftcoord.participants.conformance"),
}
"""Three annotations, and the frameworks' fixtures in the pytest plugin. A ``__main__`` may import anything too."""


@cache
def read_imports() -> dict[str, set[str]]:
    """For each module of the product, the product's modules that it imports."""
    names = {
        path: ".".join(path.relative_to(ROOT).with_suffix("").parts).removeprefix("cli.").removesuffix(".__init__")
        for path in list_product_files()
    }
    modules = set(names.values())

    def find_imported(tree: ast.Module) -> Iterator[str]:
        for node in ast.walk(tree):
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                for alias in node.names:
                    submodule = f"{node.module}.{alias.name}"
                    yield submodule if submodule in modules else str(node.module)

    return {name: modules & set(find_imported(tree_of(path))) - {name} for path, name in names.items()}


def list_checked_imports() -> list[tuple[str, str]]:
    return [
        (module, imported)
        for module, all_imported in read_imports().items()
        for imported in sorted(all_imported)
        if not module.endswith(".__main__") and (module, imported) not in EXCEPTIONS
    ]


def locate(module: str) -> tuple[str, str]:
    """Return a module's package, and its folder or file in that package. The root package is ""."""
    package, folder, *_ = (*module.removeprefix("raftcoord").removeprefix(".").split("."), "")
    return ("raftcoord_cli" if package == "_cli" else package), folder


def find_row(rows: Sequence[str], name: str) -> int:
    return next((number for number, row in enumerate(rows) if name in row.split()), len(rows))


def is_allowed(module: str, imported: str) -> bool:
    package, folder = locate(module)
    imported_package, imported_folder = locate(imported)
    if not package:
        return find_row(PACKAGES, imported_package) < find_row(PACKAGES, "admin")
    if package != imported_package:
        return find_row(PACKAGES, imported_package) < find_row(PACKAGES, package)
    order = FOLDERS.get(package, "").split()
    return find_row(order, imported_folder) <= find_row(order, folder)


def test_imports_point_downwards() -> None:
    assert [each for each in list_checked_imports() if not is_allowed(*each)] == []


def test_tables_name_what_exists() -> None:
    places = {locate(module) for module in read_imports()}
    assert {package for package, _ in places} - {"", "__main__"} == set(" ".join(PACKAGES).split())
    assert {(package, name) for package, order in FOLDERS.items() for name in order.split()} <= places
    assert all(imported in read_imports()[module] for module, imported in EXCEPTIONS)


def test_django_app_does_not_import_sqlalchemy() -> None:
    imported = {each for module, each in list_checked_imports() if locate(module)[0] == "django"}
    assert [each for each in imported if locate(each)[1] == "sqlalchemy"] == []


def test_client_has_no_import_cycle() -> None:
    graph = {module: imported for module, imported in read_imports().items() if locate(module)[0] == "client"}
    order = list(TopologicalSorter(graph).static_order())  # raises CycleError, which names the modules
    assert order.index("raftcoord.client.txn.coordinator") < order.index("raftcoord.client.synchronous")
