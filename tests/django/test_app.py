"""Tests of the Django app in the example shop. Django's settings are global, so each test uses a subprocess."""

import secrets
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftcoord.tools.database_servers import DatabaseServer
from tests.django import upstream
from tests.django.example import SOURCE, Example, entry
from tests.support.pages import block

pytestmark = pytest.mark.slow("it runs the tests of a Django project")


@pytest.mark.nightly
def test_shop_passes_its_tests_without_starting_a_node(tmp_path: Path) -> None:
    shop = Example(tmp_path)
    assert "Ran 6 tests" in shop.run("manage.py", "test")
    assert not (shop.path / "raftcoord-data").exists()


@pytest.mark.nightly
def test_mypy_accepts_atomic_without_parentheses() -> None:
    program = """
from raftcoord.django import atomic
@atomic
def bare(cents: int) -> int: return cents
@atomic(timeout="wrong")
def called(cents: int) -> int: return bare(cents)
bare("wrong")
"""
    command = [sys.executable, "-m", "mypy", "--config-file=", "--follow-imports=silent", "--cache-dir=/dev/null"]
    output = subprocess.run([*command, "-c", program], capture_output=True, text=True).stdout
    assert [line.split(":")[1] for line in output.splitlines() if ": error:" in line] == ["5", "7"], output


def test_guide_code_matches_example_shop() -> None:
    assert block("python shop/views.py") in (SOURCE / "shop" / "views.py").read_text()
    assert block("python shop/tests.py") in (SOURCE / "shop" / "tests.py").read_text()


@pytest.mark.parametrize(
    "kind", ["postgresql", *(pytest.param(each, marks=pytest.mark.nightly) for each in ("mariadb", "mysql", "sqlite"))]
)
def test_app_passes_its_suite(kind: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    shop = Example(tmp_path, ROOT_URLCONF="test_suite")
    shop.append("settings", 'INSTALLED_APPS += ["django.contrib.auth", "django.contrib.contenttypes"]')
    shop.append("settings", 'INSTALLED_APPS += ["django.contrib.sessions"]')
    if kind != "sqlite":
        server: DatabaseServer = request.getfixturevalue(kind)
        databases = {alias: entry(server, f"shop_{secrets.token_hex(4)}") for alias in ("default", "stock")}
        shop.append("settings", f"import pymysql\npymysql.install_as_MySQLdb()\nDATABASES = {databases!r}")
    shutil.copy(Path(__file__).with_name("suite.py"), shop.path / "test_suite.py")
    for name in ("adoption", "private", "services", "tasks", "views"):
        shutil.copy(Path(__file__).with_name(f"{name}_suite.py"), shop.path / f"test_{name}.py")
    with (shop.path / "test_suite.py").open("a") as file:
        file.write("import uuid\n")
        file.write(block("python", "@pytest.mark.django_db").replace("/orders", "/plain") + "FORM = {'card': 'visa'}")
    warnings = "error:Error when trying to teardown"  # a connection was left open
    output = shop.run("-m", "pytest", "-q", "--ds", "shop.settings", "--tb=short", "-W", warnings)
    assert " passed" in output


def test_test_case_reuses_and_undoes_steps_as_production_does(tmp_path: Path) -> None:
    shop = Example(tmp_path)
    shutil.copy(Path(__file__).with_name("parity_suite.py"), shop.path / "test_parity.py")
    assert " passed" in shop.run("-m", "pytest", "-q", "--ds", "shop.settings", "--tb=short", "test_parity.py")


FIRST_USE = """
import os
from contextlib import suppress
import django
os.environ["DJANGO_SETTINGS_MODULE"] = "shop.settings"
django.setup()
from django.db import connection, transaction
from raftcoord.django import task, tx
from shop.models import Order
from tests.support.until import until

@task
def note(key, text):
    Order.objects.create(item=text)

with connection.schema_editor() as editor:
    editor.create_model(Order)
if connection.vendor == "sqlite":
    connection.transaction_mode = "EXCLUSIVE"
with transaction.atomic():
    Order.objects.get_or_create(item="tea")
    with suppress(KeyError), transaction.atomic():
        raise KeyError(tx.after_commit(note, "rolled back"))
    tx.after_commit(note, "100% kept")
until(Order.objects.filter(item="100% kept").exists)
with connection.cursor() as cursor:
    cursor.execute(f"SELECT count(*) FROM {'raftcoord.' * (connection.vendor == 'postgresql')}rc_tasks")
    assert cursor.fetchone() == (1,)
"""


@pytest.mark.parametrize("kind", ["sqlite", "mariadb", pytest.param("postgresql", marks=pytest.mark.nightly)])
def test_after_commit_works_before_tables_exist(kind: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    """Neither the node nor raftcoord's tables exist yet."""
    shop = Example(tmp_path, RAFTCOORD={"DATABASES": ["default"]})
    if kind != "sqlite":
        server: DatabaseServer = request.getfixturevalue(kind)
        server.create_database(name := f"shop_{secrets.token_hex(4)}")
        shop.append("settings", "import pymysql\npymysql.install_as_MySQLdb()")
        shop.append("settings", f"DATABASES['default'] = {entry(server, name)!r}")
    (shop.path / "first_use.py").write_text(FIRST_USE)
    try:
        assert "Traceback" not in shop.run("first_use.py")
    finally:
        shop.run("manage.py", "raftcoord", "down")


THREE_ALIASES = """
import django, pytest
from django.conf import settings
from django.db import connections
from django.http import HttpResponse
from django.test import Client
from django.urls import path
from raftcoord import LocalProtocolError, task

aliases = ("default", "orders", "stock")
entry = {"ENGINE": "django.db.backends.sqlite3", "ATOMIC_REQUESTS": True}
settings.configure(
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF="__main__",
    INSTALLED_APPS=["raftcoord.django"],
    DATABASES={alias: entry | {"NAME": f"{alias}.db"} for alias in aliases},
    RAFTCOORD={"URL": "none", "WORKER": False, "HOME": "orders", "DATABASES": ["orders"]},
)
django.setup()
from raftcoord.django import tx

@task
def note(key): ...

def run(sql, aliases=aliases):
    return [len(connections[alias].cursor().execute(sql).fetchall()) for alias in aliases]

def buy(request):
    run("INSERT INTO sales VALUES (1)", request.GET)
    tx.after_commit(note)
    return HttpResponse()

urlpatterns = [path("", buy)]
run("CREATE TABLE sales (amount)")
with pytest.raises(LocalProtocolError, match="separate transaction on 'stock'"):
    Client().post("/?default&orders&stock")
assert run("SELECT * FROM sales") == [0, 0, 0]
Client().post("/?default&orders")
assert run("SELECT * FROM sales") == [1, 1, 0]
"""


def test_task_is_refused_before_any_alias_of_the_request_commits(tmp_path: Path) -> None:
    Example(tmp_path).run("-c", THREE_ALIASES)


@pytest.mark.nightly
@pytest.mark.parametrize("suite", upstream.SUITES)
def test_atomic_passes_tests_of_other_projects(suite: str) -> None:
    assert upstream.main([suite]) == 0


def test_migrate_creates_no_second_home(tmp_path: Path) -> None:
    shop = Example(tmp_path)
    shop.migrate()
    shop.append("settings", "RAFTCOORD = {'HOME': 'stock'}")
    with pytest.raises(AssertionError, match="run: raftcoord resource init stock --home"):
        shop.run("manage.py", "migrate", "--database", "stock")
