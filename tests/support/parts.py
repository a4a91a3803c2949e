"""``--part quick`` and ``--part rest`` divide the default tests in two.

The quick part tests the README's features, on SQLite and PostgreSQL. The rest is every test for which ``is_quick``
returns False, so each test is in exactly one part. The division does not depend on which servers are installed.

A run that selects no tests runs the quick part. A path or an option such as ``-k`` selects from both parts.
"""

import os
import re
from pathlib import Path
from typing import Any, Final

import pytest

from tests.support.paths import ROOT

PARTS: Final = ("quick", "rest")
_LEFT_OUT_FOLDERS: Final = (
    *("admin", "telemetry", "testing", "tls", "tools", "background", "outbox", "steps", "values"),
    *("django", "fastapi", "flask", "integrations"),
    *("client/no_nodes", "client/txn/joined", "participants/django", "participants/sql/orm", "participants/sqlalchemy"),
)
_LEFT_OUT_SUBJECTS: Final = {
    "_internal/files": "permissions",
    "cli": "bench lab lock outbox separate_hosts sim without_nodes",
    "cli/cluster": "top",
    "cli/participant": "prepared running_payloads",
    "cli/resource": "unlock_copy",
    "client": "batch_window docstrings locks",
    "client/transport": "cluster_identity preflight",
    "client/txn": "calls retry transaction_lifetime transaction_locks",
    "consensus": "identity membership membership_storms wire",
    "databases": "interrupted open_files stalled_commits timeouts transaction_locks transient_errors",
    "databases/sqlite": "sqlite_rows",
    "node/http": "http_connection http_search http_stream openapi",
    "node/participants": "backlog voter_costs",
    "node/rpc": "client_mixes hostile_clients idle_costs",
    "node/transactions": "commit_pauses large_payloads",
    "participants": "conformance steps",
    "participants/http": "check http_lost_data http_service stock_example",
    "participants/interface": "clusters exception_texts reloaders",
    "participants/managed": "deadlines repeated_requests",
    "participants/manual": "everyday_tasks open_commits",
    "participants/payloads": "changed_classes long_lists",
    "participants/sql": (
        "caught_conflicts committing_functions connection_check deferred_constraints groups instance_lock migrations "
        "waiting_commits"
    ),
    "participants/sqlite": "accounts_lock",
    "participants/worker": "hung_stops instances outages",
    "resolver": "failover handoff lost_ledger pausing process standby",
    "rpc": "blocking connection_limits large_requests",
    "storage": "damage formats page_sums running_damage txid_times",
}
"""For each folder, the SUBJECT of each file test_SUBJECT.py, separated by spaces."""
_LEFT_OUT: Final = (
    *(f"tests/{folder}/" for folder in _LEFT_OUT_FOLDERS),
    *(f"tests/{folder}/test_{each}.py" for folder, names in _LEFT_OUT_SUBJECTS.items() for each in names.split()),
)
"""Tools, frameworks and other features that the README does not show, costs, and long series of rare events.

A test in these files is quick only if it has the marker ``part("quick")``, which samples of their promises have.
"""
_SAMPLES: Final = (
    "tests/flask/test_extension.py",
    "tests/integrations/test_django.py",
    "tests/fastapi/test_fastapi.py",
    "tests/integrations/sqlalchemy/test_sqlalchemy_sqlite.py",
    "tests/client/txn/joined/test_calls.py",
    "tests/steps/test_fastapi.py",
    "tests/steps/keys/test_keys.py",
    "tests/steps/jobs/test_undo.py",
)
"""The exceptions to ``_LEFT_OUT``: the README's keys, and a few tests of each framework and feature."""
_QUICK_MARKER: Final = 'mark.part("quick")'
_COSTLY_MARKERS: Final = ("slow", "cluster", "real_start")
_OPTIONAL_SERVER: Final = re.compile("maria|mysql|asyncmy|redis|valkey|mongo|nats|kafka|rabbit|pooler", re.IGNORECASE)
"""Matches the id of a test that needs an optional server, or the name of one of its fixtures."""
_SELECTING_OPTIONS: Final = ("keyword", "ignore", "ignore_glob", "deselect", "lf")


def is_quick(item: pytest.Item) -> bool:
    """Return whether a test belongs to the quick part."""
    if not _is_package_folder(item.path.parent, item.config):
        return False
    names = (item.nodeid, *getattr(item, "fixturenames", ()))
    if _OPTIONAL_SERVER.search(" ".join(names)):
        return False
    if marker := item.get_closest_marker("part"):
        if len(marker.args) != 1 or marker.args[0] not in PARTS:
            raise pytest.UsageError(f"{item.nodeid}: part must be 'quick' or 'rest', got {marker.args}")
        return marker.args == ("quick",)
    if _is_left_out(item.nodeid) or "in_new_process" in names:
        return False
    return not any(map(item.get_closest_marker, _COSTLY_MARKERS))


def _is_left_out(name: str) -> bool:
    """Return whether the file or test ``name`` needs a marker to be in the quick part."""
    return name.startswith(_LEFT_OUT) and not name.startswith(_SAMPLES)


def _is_package_folder(folder: Path, config: pytest.Config) -> bool:
    """Return whether a folder tests one package. ``tests`` itself has the tests of the root package."""
    tests = config.rootpath / "tests"
    if tests not in folder.parents:
        return True
    name = folder.relative_to(tests).parts[0]
    return name == "cli" or (ROOT / "raftcoord" / name / "__init__.py").exists()


def get_part(config: pytest.Config) -> str | None:
    """Return the part that this run is limited to, if any."""
    return getattr(config.option, "part", None)


def is_brief(config: pytest.Config) -> bool:
    """Return whether the summary omits slow tests and missing optional programs, which do not concern a first run."""
    is_default = get_part(config) == "quick" and not _has_option(config, "--part")
    return is_default and os.environ.get("RAFTCOORD_INSTALL_SERVERS") != "1"


def _has_option(config: pytest.Config, *names: str) -> bool:
    """Return whether the user gave one of these options. ``config.option`` also has those from pyproject.toml."""
    given = (*config.invocation_params.args, *os.environ.get("PYTEST_ADDOPTS", "").split())
    return any(str(argument).startswith(names) for argument in given)


def _selects_tests(config: pytest.Config) -> bool:
    return (
        config.args_source is not pytest.Config.ArgsSource.TESTPATHS
        or any(config.getoption(name, None) for name in _SELECTING_OPTIONS)
        or config.option.markexpr != "not nightly"
        or _has_option(config, "-m")
    )


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", choices=PARTS, help="run one part of the tests (default: quick, if none are selected)")


@pytest.hookimpl(tryfirst=True)  # before pytest-xdist reads its options
def pytest_cmdline_main(config: pytest.Config) -> None:
    """Choose the part, and run a whole part with several workers."""
    option = config.option
    if hasattr(config, "workerinput"):
        option.part = config.workerinput["part"]
    elif not _selects_tests(config):
        option.part = option.part or "quick"
        if not _has_option(config, "-n", "--numprocesses") and option.capture != "no":
            option.numprocesses = "auto"
        if not _has_option(config, "--dist"):
            option.dist = "each"  # see shards.py


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int:
    """Use two more workers than there are cores, because many tests wait."""
    return (os.cpu_count() or 1) + 2


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    node.workerinput["part"] = get_part(node.config)


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "part(name): puts a test of a package's folder into the part 'quick' or 'rest'")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Save the time to import the folders and files that have no quick tests."""
    if get_part(config) != "quick":
        return None
    if collection_path.is_dir():
        return not _is_package_folder(collection_path, config) or None
    if not collection_path.match("test_*.py"):
        return None
    name = collection_path.relative_to(config.rootpath).as_posix()
    return (_is_left_out(name) and _QUICK_MARKER not in collection_path.read_text("utf-8")) or None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if part := get_part(config):
        selected: list[pytest.Item] = []
        others: list[pytest.Item] = []
        for item in items:
            (selected if is_quick(item) == (part == "quick") else others).append(item)
        items[:] = selected
        config.hook.pytest_deselected(items=others)
