"""The manual's participants with ORM models run, and pass both type checkers."""

import os
import re
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from raftcoord import testing
from raftcoord.processes.ports import find_free_ports
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import new_database
from tests.participants.seat_participant import rows
from tests.support.pages import blocks
from tests.support.paths import ROOT, program_environment
from tests.support.until import until

pytestmark = [pytest.mark.slow("it starts other programs"), pytest.mark.real_start]

EXAMPLES = ROOT / "docs" / "examples" / "models"
SETTINGS = """
INSTALLED_APPS = ["shop"]
SECRET_KEY = "test"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "stock.db", "TEST": {"NAME": "test.db"}}}
"""
ORDER = {"stock": {"item": "tea", "count": 2}}
MORE_TESTS = """
import gc

from django.db import connections
from django.db.models.signals import post_save

gc.disable()  # the collector would close forgotten connections


def read_replica(**_):
    connections["replica"].cursor().execute("SELECT 1")


post_save.connect(read_replica, Item)
pytestmark = pytest.mark.django_db(transaction=True, databases="__all__")


@pytest.mark.parametrize("number", range(5))
def test_another_order(shop_client, number):
    test_order_takes_stock(shop_client)
    connections["replica"].close()
"""


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.copytree(EXAMPLES, tmp_path, dirs_exist_ok=True)
    for code in blocks("python models"):
        name = code.splitlines()[0].removeprefix("# ")
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(code)
    (tmp_path / "shop/__init__.py").touch()
    (tmp_path / "settings.py").write_text(SETTINGS)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")


def run(*arguments: str) -> str:
    command = [sys.executable, "-m", *arguments]
    done = subprocess.run(command, env=program_environment(), capture_output=True, text=True, check=False, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


@contextmanager
def running(*arguments: str) -> Iterator[None]:
    """Run a program, and check that SIGTERM ends it without an error in its log."""
    with Path("log").open("w") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", *arguments], env=program_environment(), stdout=log, stderr=log
        )
    try:
        yield
    finally:
        process.terminate()
        process.wait(60)
    assert "Traceback" not in Path("log").read_text()


def test_guide_shows_the_code_of_the_examples() -> None:
    examples = "".join(path.read_text() for path in EXAMPLES.glob("*.py"))
    shown = [code for code in blocks("python models") if (EXAMPLES / code.split()[1]).exists()]
    shown = [code.partition("\n")[2] for code in shown] + blocks("python models excerpt")
    assert shown
    assert [code for code in shown if code not in examples] == []


def test_tests_of_the_guide_pass() -> None:
    with Path("shop/tests.py").open("a") as tests:
        tests.write("\n\nclass SecondTest(StockTest):\n    pass\n")
    assert "Ran 2 tests" in run("django", "test", "shop")
    for name in ("test_stock.py", "test_async_stock.py", "test_flask_stock.py"):
        assert "1 passed" in run("pytest", "-p", "no:django", name)


def test_pytest_django_reuses_and_drops_its_database(postgresql: DatabaseServer) -> None:
    """Django's pool has fewer connections than there are tests, and the participant also reads a replica."""
    url = postgresql.create_database(name := new_database())
    parts = urlsplit(url)
    primary = {"ENGINE": "django.db.backends.postgresql", "NAME": name, "USER": parts.username}
    primary |= {"HOST": parts.hostname, "PORT": str(parts.port)}
    databases = {
        "default": {**primary, "OPTIONS": {"pool": {"min_size": 1, "max_size": 4, "timeout": 10}}},
        "replica": {**primary, "CONN_MAX_AGE": None, "TEST": {"MIRROR": "default"}},
    }
    Path("settings.py").write_text(f"{SETTINGS}DATABASES = {databases}")
    with Path("test_shop.py").open("a") as tests:
        tests.write(MORE_TESTS)
    find_database = f"SELECT 1 FROM pg_database WHERE datname = 'test_{name}'"
    for options in (["--reuse-db"], ["--reuse-db"], []):
        assert "6 passed" in run("pytest", "-W", "error::pytest.PytestWarning", *options, "test_shop.py")
        assert bool(rows(url, find_database)) == bool(options)


@pytest.mark.parametrize("stack", ["django", "sqlalchemy", "fastapi", "flask"])
def test_service_sells_its_stock(stack: str, monkeypatch: pytest.MonkeyPatch) -> None:
    (port,) = find_free_ports(1)
    command = {
        "django": ["django", "serve_stock"],
        "sqlalchemy": ["serve_stock"],
        "fastapi": ["uvicorn", "fastapi_app:app", f"--port={port}"],
        "flask": ["gunicorn", "web:app", f"--bind=127.0.0.1:{port}"],
    }[stack]
    table = "shop_item" if stack == "django" else "items"
    path = Path("instance/stock.db" if stack == "flask" else "stock.db")
    path.parent.mkdir(exist_ok=True)
    with closing(sqlite3.connect(path)) as database, testing.cluster() as cluster, cluster.client() as client:
        database.execute(f"CREATE TABLE {table} AS SELECT 'tea' AS name, 3 AS free, 0 AS held")
        monkeypatch.setenv("RAFTCOORD_CONFIG", str(cluster.config.path))
        with running(*command):
            until(lambda: client.submit(ORDER, wait="completed"), "the first sale", 60)
            assert client.submit(ORDER).reason == "sold out"
        assert database.execute(f"SELECT free, held FROM {table}").fetchall() == [(1, 0)]


@pytest.mark.parametrize("checker", ["mypy", "pyright"])
def test_programs_pass_the_type_checker(checker: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if checker == "pyright" and shutil.which("node") is None:
        pytest.skip("NOT TESTED: Pyright: it needs Node.js")
    monkeypatch.setenv("PYRIGHT_PYTHON_IGNORE_WARNINGS", "1")  # it would look for a newer release
    mypy = ["--config-file=", f"--cache-dir={os.devnull}", "--check-untyped-defs", "--follow-imports=silent"]
    options = [*mypy, "--disable-error-code=import-untyped"] if checker == "mypy" else ["--pythonpath", sys.executable]
    assert re.search("Success|0 errors", run(checker, *options, "."))
