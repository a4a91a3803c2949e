"""Every file that gives advice which could do harm is listed in tests/advice.md."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

from tests.support.pages import PAGES
from tests.support.paths import ROOT
from tests.support.sources import tree_of

RISKY = re.compile(
    r"\b(GRANT \w|ALTER (SYSTEM|ROLE|USER)|SET (GLOBAL|PERSIST)|CONFIG SET|ACL SETUSER|KILL CONNECTION|appendonly"
    r"|chmod |chown |rm -?\w|txn (resolve|record|close|acknowledge)|finish-lost|unlock-copy|horizon lower"
    r"|job (release|retry|give-up)|node (replace|remove)|participant (replace|forget)|certs (revoke|rotate)"
    r"|raftcoord (recover|restore|upgrade|init --force))"
)


def messages(path: Path) -> Iterator[str]:
    """Yield the strings of a module, except docstrings."""
    nodes = list(ast.walk(tree_of(path)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    return (str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings)


def test_every_file_with_risky_advice_is_listed() -> None:
    modules = [path for top in ("raftcoord", "cli") for path in (ROOT / top).rglob("*.py")]
    found = [path for path in modules if RISKY.search(path.read_text()) and any(map(RISKY.search, messages(path)))]
    found += [page for page in PAGES if page.name != "CHANGELOG.md" and RISKY.search(page.read_text())]
    listed = (ROOT / "tests/advice.md").read_text()
    assert found
    assert [name for path in found if f"`{(name := path.relative_to(ROOT).as_posix())}`" not in listed] == []
