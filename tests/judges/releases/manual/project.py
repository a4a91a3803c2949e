"""A reader's directory, in which the blocks of a page run as separate processes."""

import os
import re
import secrets
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from tempfile import TemporaryFile
from textwrap import dedent
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import psycopg
import pymysql
import pytest

from raftcoord import Client, testing
from raftcoord.config import Config
from raftcoord.processes.local_cluster import LocalCluster
from tests.support.paths import program_environment
from tests.support.until import until

PYTEST = "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 python -m pytest -q -p raftcoord.testing.plugin --basetemp=pytest-files"
"""A command that runs pytest with only raftcoord's plugin."""


class Block(NamedTuple):
    fence: str
    code: str

    def contains(self, text: str) -> bool:
        return text in f"{self.fence}\n{self.code}"


class UpgradeStep(NamedTuple):
    """A step of the changelog, and the change that it requires in the programs of one page."""

    text: str
    page: str
    old: str
    new: str


class Manual:
    """The README and the guides in the folder ``source``, after the changes of ``steps``."""

    def __init__(self, source: Path, steps: Iterable[UpgradeStep]) -> None:
        self.examples = source / "docs" / "examples"
        paths = [source / "README.md", *(source / "docs" / "guides").glob("*.md")]
        self._pages = {path.stem: path.read_text(encoding="utf-8") for path in paths}
        for step in steps:
            self._pages[step.page] = replaced(self._pages[step.page], {step.old: step.new})

    def list_blocks(self, page: str) -> list[Block]:
        found = re.findall(r"^( *)```([^\n]*)\n(.*?)^\1```$", self._pages[page], re.M | re.S)
        return [Block(fence, dedent(code) if margin else code) for margin, fence, code in found]

    def list_programs(self, page: str) -> list[Block]:
        return [each for each in self.list_blocks(page) if each.fence.startswith("python")]

    def list_pages_with_programs(self) -> list[str]:
        return sorted(filter(self.list_programs, self._pages))


class Project(ExitStack):
    """Runs the programs of ``page`` in the directory ``path``. On exit, it stops their processes and nodes."""

    def __init__(self, manual: Manual, page: str, path: Path, request: pytest.FixtureRequest) -> None:
        super().__init__()
        self.manual, self.page, self.path = manual, page, path
        self._request = request
        self.used: set[Block] = set()
        self.environment = {
            name: value
            for name, value in program_environment().items()
            if not name.startswith(("RAFTCOORD_", "DJANGO_", "PYTEST_")) and name != "PGHOST"
        }
        self.environment["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        self.environment |= {"PYTHONUNBUFFERED": "1", "no_proxy": "*"}
        self.callback(self._stop_nodes)

    def block(self, text: str, page: str = "") -> str:
        """Return the code of the only block that contains ``text``, in its code or in its opening line."""
        found = [each for each in self.manual.list_blocks(page or self.page) if each.contains(text)]
        assert len(found) == 1, f"{len(found)} blocks contain {text!r}"
        self.used.add(found[0])
        return found[0].code

    def example(self, name: str) -> str:
        """Return the code of the file ``name`` in the manual's examples."""
        return (self.manual.examples / name).read_text(encoding="utf-8")

    def write(self, files: Mapping[str, str]) -> None:
        for name, code in files.items():
            (self.path / name).parent.mkdir(parents=True, exist_ok=True)
            (self.path / name).write_text(code, encoding="utf-8")

    def save(self, *names: str, page: str = "") -> None:
        """Write the blocks that name these files in a comment."""
        self.write({name: self.block(f"\n# {name}", page) for name in names})

    def run(self, script: str) -> str:
        """Run shell commands, which must succeed, and return their standard output."""
        with TemporaryFile("w+") as output, TemporaryFile("w+") as errors:  # a daemon would keep a pipe open
            code = self._spawn(script, output, errors).wait(240)
            output.seek(0)
            errors.seek(0)
            printed = output.read()
            assert code == 0, f"{script}\n{printed}{errors.read()}"
        return printed

    def run_python(self, code: str) -> str:
        """Run a program, which must succeed, and return its standard output."""
        self.write({"main_program.py": code})
        return self.run("python main_program.py")

    def start(self, command: str, ready: str = " ready\n") -> subprocess.Popen[bytes]:
        """Start a command in the background, and wait until it has printed ``ready``."""
        log = self.path / f"{secrets.token_hex(4)}.log"
        with log.open("w") as output:
            process = self._spawn(f"exec {command}", output, output)
        until(lambda: ready in log.read_text() or process.poll() is not None, f"{command} prints {ready!r}", 60)
        assert ready in log.read_text()
        return process

    def start_cluster(self, **resources: str) -> Client:
        """Start a node and a resolver for the programs, and return a client."""
        cluster = self.enter_context(testing.cluster(resources))
        self.environment["RAFTCOORD_CONFIG"] = str(cluster.config.path)
        return cluster.client()

    def create_database(self, kind: str, *statements: str, name: str = "shop") -> str:
        """Create a database in "sqlite", "postgresql" or "mariadb", run the statements, and return its URL."""
        if kind == "sqlite":
            (path := self.path / f"{name}.db").touch()
            url = f"sqlite:///{path}"
        else:
            url = self._request.getfixturevalue(kind).create_database(f"{name}_{secrets.token_hex(4)}")
        for statement in statements:
            self.query(url, statement)
        return str(url)

    def query(self, database: str, statement: str) -> list[tuple[Any, ...]]:
        """Run a statement in the database with this URL, or in this SQLite file, and return its rows."""
        connection: Any
        if database.startswith("postgresql:"):
            connection = psycopg.connect(database)
        elif database.startswith("mariadb:"):
            connection = pymysql.connect(**to_pymysql_options(database))
        else:
            connection = sqlite3.connect(self.path / database.removeprefix("sqlite:///"), timeout=60)
        with closing(connection):
            cursor = connection.cursor()
            cursor.execute(statement)
            rows = list(cursor.fetchall()) if cursor.description else []
            connection.commit()
        return rows

    def _spawn(self, script: str, output: Any, errors: Any) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(
            ["bash", "-c", f"set -e -o pipefail\n{script}"],
            cwd=self.path,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=errors,
            start_new_session=True,
        )
        self.callback(_kill_group, process)
        return process

    def _stop_nodes(self) -> None:
        for path in [*self.path.glob("cluster.yaml"), *self.path.glob("*-data/cluster.yaml")]:
            LocalCluster(Config.load(path)).stop_all()


def replaced(code: str, changes: Mapping[str, str]) -> str:
    """Return ``code`` with each key replaced by its value. Every key must occur."""
    for old, new in changes.items():
        assert old in code
        code = code.replace(old, new)
    return code


def to_pymysql_options(url: str) -> dict[str, Any]:
    parts = urlsplit(url)
    return {"host": parts.hostname, "port": parts.port, "user": parts.username, "database": parts.path[1:]}


def _kill_group(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
