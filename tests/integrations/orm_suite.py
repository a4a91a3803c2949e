"""Runs SQLAlchemy's own ORM tests on one PostgreSQL, with its Session, with raftcoord's, and with a key and a task in
each transaction of raftcoord's. All must have the same results.

``scripts/sqlalchemy [PATH ...]``: files or folders below test/orm of SQLAlchemy's source distribution, else TESTS. The
distribution of the installed version is fetched with pip, or taken from $SQLALCHEMY_SOURCE (unpacked). Exit codes: 0
same results, 1 different results, 5 the source distribution is not available.
"""

import os
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

import sqlalchemy

from raftcoord.databases import drivers
from raftcoord.databases.protocols import Statement
from raftcoord.tools.database_servers import DatabaseServer
from tests.support.paths import ROOT

FETCH_S: Final = 300
RUN_S: Final = 3600
TESTS: Final = (
    *("test_session.py", "test_transaction.py", "test_session_state_change.py", "test_events.py", "test_bind.py"),
    *(
        "test_scoping.py",
        "test_unitofwork.py",
        "test_unitofworkv2.py",
        "test_cascade.py",
        "test_expire.py",
        "test_merge.py",
    ),
    *("test_versioning.py", "test_naturalpks.py", "test_defaults.py", "test_cycles.py", "test_manytomany.py"),
    *("test_onetoone.py", "test_dynamic.py", "test_load_on_fks.py", "test_lockmode.py", "test_hasparent.py", "dml"),
)
"""The test files that use a Session's transactions. The others cover mapping, compiling and loading."""

EXPLAINED: Final = {
    "test.orm.test_scoping.ScopedSessionTest::test_attributes": (
        "a scoped_session forwards only the attributes of SQLAlchemy's Session, and not txid, step or our others"
    ),
}
"""Expected differences."""

Results = dict[str, str]
"""Test -> passed, skipped or failed."""


def fetch(directory: Path) -> Path | None:
    """Return the unpacked source distribution, or None after a message on stderr."""
    wanted = f"SQLAlchemy=={sqlalchemy.__version__}"
    command = [sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check", "--no-deps"]
    try:
        subprocess.run(
            [*command, "--no-binary", "sqlalchemy", "-d", str(directory), wanted], timeout=FETCH_S, check=True
        )
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        print(f"NOT TESTED: pip has not fetched the source distribution of {wanted}: {error}", file=sys.stderr)
        return None
    (archive,) = directory.glob("*.tar.gz")
    subprocess.run(["tar", "-xf", str(archive), "-C", str(directory)], check=True)
    (unpacked,) = [each for each in directory.iterdir() if each.is_dir()]
    return unpacked


def run(
    source: Path, server: DatabaseServer, name: str, tests: Iterable[str], *options: str, has_keys: bool = False
) -> Results:
    """Return the results of the tests, which get their own database."""
    url = server.create_database(name)
    session = drivers.connect(url)
    for sql in ("CREATE SCHEMA test_schema", "CREATE SCHEMA test_schema_2"):
        session.execute(Statement(sql, outside=True))
    session.run(server.database.dialect.create_marker_table())
    session.close()
    report = source / f"{name}.xml"
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "--tb=short",
        "-o",
        "addopts=",
        "-p",
        "no:raftcoord.testing.plugin",
    ]
    uri = url.replace("postgresql://", "postgresql+psycopg://")
    paths = [str(Path("test", "orm", each)) for each in tests]
    keys = {"RAFTCOORD_SUITE_HOME": url, "RAFTCOORD_SUITE_COUNT": str(source / "keys")} if has_keys else {}
    with (source / f"{name}.log").open("w") as log:
        subprocess.run(
            [*command, "-p", "no:cacheprovider", "--dburi", uri, f"--junitxml={report}", *options, *paths],
            cwd=source,
            env={**os.environ, **keys, "PYTHONPATH": os.pathsep.join(map(str, (source / "lib", ROOT)))},
            stdout=log,
            stderr=log,
            timeout=RUN_S,
            check=False,
        )
    if not report.exists():
        raise SystemExit(f"SQLAlchemy's tests have not run: see {log.name}\n" + Path(log.name).read_text()[-2000:])
    return read(report)


def read(report: Path) -> Results:
    """Parse the test results. A test can occur twice if its teardown also failed."""
    found: Results = {}
    for case in ElementTree.parse(report).iter("testcase"):
        name = f"{case.get('classname')}::{case.get('name')}"
        failed = case.find("failure") is not None or case.find("error") is not None
        state = "failed" if failed else "skipped" if case.find("skipped") is not None else "passed"
        found[name] = "failed" if "failed" in (state, found.get(name)) else state
    return found


def main(tests: list[str]) -> int:
    """Run the suite in all three ways, and print the differences."""
    with tempfile.TemporaryDirectory(prefix="raftcoord-orm-") as directory:
        given = os.environ.get("SQLALCHEMY_SOURCE")
        source = Path(given) if given else fetch(Path(directory))
        if source is None:
            return 5
        server = DatabaseServer("postgresql")
        try:
            server.start()
            plain = run(source, server, "plain", tests or TESTS)
            plugin = ("-p", "tests.integrations.session_plugin")
            ours = run(source, server, "ours", tests or TESTS, *plugin)
            keyed = run(source, server, "keyed", tests or TESTS, *plugin, has_keys=True)
        finally:
            server.stop()
        keys = int((source / "keys").read_text())
    print(f"{len(plain)} tests of SQLAlchemy {sqlalchemy.__version__}; {keys} transactions had a key and a task")
    unexplained = [
        *compare("sqlalchemy.orm.Session", plain, plain),
        *compare("raftcoord's Session", plain, ours),
        *compare("with a key and a task", plain, keyed),
    ]
    return 1 if unexplained or not plain or not keys else 0


def compare(title: str, plain: Results, results: Results) -> list[str]:
    """Print the counts and differences of one run, and return the tests that differ without an explanation."""
    differing = sorted(name for name in plain.keys() | results.keys() if plain.get(name) != results.get(name))
    counts = ", ".join(f"{count} {state}" for state, count in sorted(Counter(results.values()).items()))
    print(f"{title:24} {counts}; {len(differing)} ended differently")
    for name in differing:
        why = f" (as it must: {EXPLAINED[name]})" if name in EXPLAINED else ""
        print(f"DIFFERS{why}: {name}: {plain.get(name)} with SQLAlchemy's Session, {results.get(name)} in this run")
    return [name for name in differing if name not in EXPLAINED]


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
