"""The manual lists the silent differences that the differential tests accept, and none that they do not know."""

import ast
import re
from importlib import import_module
from pathlib import Path

from tests.support.pages import MANUAL, table_rows

NOT_SILENT = {
    # The call is refused, and the error names the remedy.
    "Unfinished result",
    "SET TRANSACTION",
    "Read-only transaction",
    "Not preparable",
    "Implicit commit",
    "Swallowed error",
    "RESET ALL",
    "DEALLOCATE ALL",
    "begin() in a decorated view",
    "A lock of loaded objects",
    "Django: a rollback without an exception",
    "Django: closing the connection",
    "Django: a nested block on another database",
    "Django: SQLite cursors outside their block",
    "SQLite: unsupported features",
    "SQLite: rows that cannot be prepared",
    # The participant's call or start fails with a logged error, and stores nothing.
    "Participants: SET TRANSACTION",
    "Participants: a result after a change of role or schema",
    "Participants: statements that end SQLite's transaction",
    "Participants: a cancelled query",
    "Participants: a scoped session outside the transaction",
    "Participants: a row as the result",
    "Participants: a rollback without an exception",
    "Participants: a refused login",
    # The caller gets an error response; the page says so below its list of refusals.
    "Flask: a failed commit",
}
"""The differences that need no row. Every other one can be observed without an error."""


def declares_listed(path: Path) -> bool:
    assigned = (getattr(node, "targets", [getattr(node, "target", None)]) for node in ast.parse(path.read_text()).body)
    return any(getattr(target, "id", "") == "LISTED" for targets in assigned for target in targets)


def list_accepted() -> set[str]:
    names = [path.stem for path in Path(__file__).parent.glob("*.py") if declares_listed(path)]
    return {title for name in names for title in import_module(f"{__package__}.{name}").LISTED.values()}


def test_manual_lists_every_silent_difference() -> None:
    assert list_accepted() - NOT_SILENT <= set(re.findall(r"^\| \*\*(.+?)\*\* \|", MANUAL, re.MULTILINE))


def test_every_listed_difference_is_accepted() -> None:
    assert {title.strip("*") for title, *_ in table_rows("difference")} | NOT_SILENT <= list_accepted()
