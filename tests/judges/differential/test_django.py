"""A program observes the same in raftcoord's ``atomic`` as in Django's. The programs are in django_programs.py."""

import json
import secrets
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

import pytest

from tests.django.example import entry
from tests.support.paths import ROOT, program_environment

EXTRAS: Final = ("nothing", "key", "step", "task", "message", "savepoint", "second database", "joined service")
EXTRAS_WITHOUT_NODES: Final = EXTRAS[:-2]
SETUPS: Final[dict[str, tuple[str, str, dict[str, Any]]]] = {
    "psycopg": ("psycopg", "postgresql", {}),
    "psycopg-server-side-binding": ("psycopg", "postgresql", {"server_side_binding": True}),
    "psycopg2": ("psycopg2", "postgresql", {}),
    "mariadb": ("pymysql", "mariadb", {}),
    "mysql": ("pymysql", "mysql", {}),
    "sqlite": ("sqlite3", "sqlite", {}),
}
"""The driver, the database and Django's OPTIONS."""
COMPLETE: Final = ("psycopg", "mariadb", "sqlite")
"""One setup for each of Django's backends, in which the nightly test runs each program with each extra."""

LISTED: dict[str, str] = {
    "set_rollback": "Django: a rollback without an exception",
    "swallowed_error": "Django: a rollback without an exception",
    "close_in_block": "Django: closing the connection",
    "nested_block_on_other_database": "Django: a nested block on another database",
    "failing_hook_of_decorated_function": "Django: a failing on_commit hook",
    "execute_wrapper": "Django: execute wrappers",
    "execute_wrapper_around_block": "Django: execute wrappers",
    "set_transaction_statement": "SET TRANSACTION",
    "set_session_isolation_in_block": "SET SESSION TRANSACTION",
    "snapshot_begins_with_first_query": "An early snapshot",
    "serialization_failure_before_mark": "An earlier serialization failure",
    "writer_during_reading_block": "SQLite: the write lock",
    "schema_change": "SQLite: unsupported features",
    "cursor_from_before_block": "Django: SQLite cursors outside their block",
    "cursor_after_block": "Django: SQLite cursors outside their block",
}

_UNCHANGED: Final = [[1, "ann", 1], [2, "bob", 2]]


def listed_difference(name: str, kind: str, extra: str, host: dict[str, Any]) -> dict[str, Any]:
    """Return what a listed program observes instead of ``host``, or {} if this combination does not differ."""
    seen, rolled_back = host["seen"], [_UNCHANGED, [], [], []]
    match name, kind, extra:
        case "set_rollback" | "swallowed_error", _, _:
            return {"seen": [*seen[:-1], "Aborted", seen[-1]]}
        case "close_in_block", _, _:
            return {"seen": ["TransactionManagementError from NoneType"], "data": rolled_back}
        case "failing_hook_of_decorated_function", _, "second database":  # Django's second commit comes after the hook
            return {"data": [*host["data"][:-1], [["second"]]]}
        case "nested_block_on_other_database", _, _:
            return {"seen": ["LocalProtocolError", *seen], "data": [_UNCHANGED, *host["data"][1:]]}
        case "execute_wrapper", _, "savepoint":
            return {"seen": [seen[0], *seen[3:]]}
        case ("execute_wrapper_around_block", _, "savepoint") | ("execute_wrapper_around_block", "sqlite", _):
            return {"seen": [each for each in seen if each not in ("BEGIN", "SAVEPOINT", "RELEASE")]}
        case "set_transaction_statement", "postgresql", "key":
            return {"seen": ["InternalError from ActiveSqlTransaction"], "data": rolled_back}
        case "set_transaction_statement", "mariadb" | "mysql", _:
            return {"seen": ["OperationalError from OperationalError"], "data": rolled_back}
        case "set_session_isolation_in_block", _, _:
            return {"seen": ["[[], [1, 2]]"]}
        case "snapshot_begins_with_first_query", "postgresql", "key":
            return {"seen": ["[1, None]"]}
        case "serialization_failure_before_mark", _, "step" | "task" | "message":
            return {"seen": [each for each in seen if each != "after"]}
        case "writer_during_reading_block", _, _:
            return {"seen": ["OperationalError", *seen]}
        case "schema_change", "sqlite", _:
            return {"seen": ["LocalProtocolError", "False", "[]"], "data": rolled_back}
        case "cursor_from_before_block", "sqlite", "second database" | "joined service":
            return {"seen": ["Aborted"], "data": rolled_back}
        case "cursor_after_block", "sqlite", _:
            return {"seen": [*seen, "LocalProtocolError"], "data": [_UNCHANGED, *host["data"][1:]]}
    return {}


def observe(
    setup: str, directory: Path, request: pytest.FixtureRequest, *, is_complete: bool, has_nodes: bool
) -> list[Any]:
    """Return the program, the extra, Django's observations and raftcoord's for each combination."""
    driver, kind, options = SETUPS[setup]
    pytest.importorskip(driver)
    databases = {}
    for alias in ("default", "stock"):
        if kind == "sqlite":
            name = str(directory / f"{alias}.db")
            databases[alias] = {"ENGINE": "django.db.backends.sqlite3", "NAME": name, "TEST": {"NAME": name}}
        else:
            server = request.getfixturevalue(kind)
            server.create_database(name := f"differential_{secrets.token_hex(4)}")
            databases[alias] = {**entry(server, name), "OPTIONS": options, "TEST": {"NAME": name}}
    given = {"driver": driver, "databases": databases, "is_complete": is_complete, "listed": LISTED}
    given |= {"has_nodes": has_nodes, "extras": EXTRAS if has_nodes else EXTRAS_WITHOUT_NODES}
    command = [sys.executable, "-m", "tests.judges.differential.django_runner", json.dumps(given)]
    done = subprocess.run(command, cwd=ROOT, env=program_environment(), capture_output=True, text=True, timeout=450)
    assert done.returncode == 0, done.stdout[-300:] + done.stderr[-5000:]
    return [json.loads(line) for line in done.stdout.splitlines()]


@pytest.mark.slow("it runs a Django project")
@pytest.mark.parametrize(
    ("setup", "is_complete", "has_nodes"),
    [
        *((setup, False, True) for setup in ("psycopg", "sqlite")),
        *(pytest.param(setup, setup in COMPLETE, True, marks=pytest.mark.nightly) for setup in SETUPS),
        *(
            pytest.param(setup, setup == "psycopg", False, marks=pytest.mark.nightly, id=f"{setup}-no-nodes")
            for setup, (_, kind, _) in SETUPS.items()
            if kind in ("postgresql", "sqlite")
        ),
    ],
)
def test_programs_behave_as_in_django(
    setup: str, is_complete: bool, has_nodes: bool, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """By default, a program that is not listed runs with only one of the extras."""
    results, differences = observe(setup, tmp_path, request, is_complete=is_complete, has_nodes=has_nodes), []
    for name, extra, host, ours in results:
        instead = listed_difference(name, SETUPS[setup][1], extra, host)
        if instead:
            assert name in LISTED
            assert host | instead != host, f"{name} with {extra} does not differ"
        is_ending_different = "data" in instead or name == "serialization_failure_before_mark"
        differences += [
            f"{name} with {extra}, {what}:\n  expected {value}\n  observed {ours[what]}"
            for what, value in (host | instead).items()
            if ours[what] != value and not (instead and is_ending_different and what in ("methods", "log"))
        ]
    assert len(results) > 60
    assert not differences, "\n".join(differences)
