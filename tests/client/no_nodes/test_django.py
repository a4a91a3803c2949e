"""A Django project with RAFTCOORD["URL"] = "none"."""

import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.client.no_nodes.shop import Shop
from tests.support.paths import program_environment

pytestmark = pytest.mark.slow("it starts Django")

PROJECT = """
import sys, django
from concurrent.futures import ThreadPoolExecutor
from django.conf import settings
from django.core.management import CommandError, call_command
settings.configure(
    INSTALLED_APPS=["raftcoord.django"], DATABASES={{"default": {database}}}, RAFTCOORD={{"URL": "none"}},
    ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="test", DEBUG=True, BASE_DIR=".",
)
django.setup()
from django.db import connection, connections
from django.http import JsonResponse
from django.test import Client, override_settings
from django.urls import path
from raftcoord.django import Refused, atomic, client, tx
from tests.client.no_nodes.shop import charge, confirm, provider

@atomic(key="Idempotency-Key", scope=lambda request, how: "ann")
def buy(request, how):
    connection.cursor().execute("INSERT INTO orders VALUES ('tea')")
    tx.after_commit(confirm, "tea")
    paid = tx.step(charge, 950)
    if how == "sold-out":
        raise Refused("sold out")
    if how == "lock":
        client().lock("stock")
    return JsonResponse({{"paid": paid}})

@atomic(join=True)
def reserve(request):
    raise AssertionError("the view ran")

urlpatterns = [path("buy/<how>", buy), path("reserve", reserve)]
call_command("check", fail_level="WARNING", verbosity=0, stdout=sys.stderr)
call_command("migrate", verbosity=0)
web = Client(raise_request_exception=False)
for how in "tea", "tea", "sold-out", "lock":
    print(web.post(f"/buy/{{how}}", headers={{"Idempotency-Key": how}}).status_code)
print("needs a raftcoord node" in web.post("/reserve").content.decode())
with ThreadPoolExecutor(1) as thread:
    thread.submit(call_command, "raftcoord_worker", once=True).result()
client().close()
print(list(provider.charges), provider.refunds, provider.mails)

def check(**more):
    with override_settings(RAFTCOORD={{"URL": "none", **more}}):
        try:
            call_command("check")
        except CommandError as error:
            print(str(error).partition("E001) ")[2].partition(" needs a raftcoord node")[0])

check(RESOLVER=True)
for alias, engine in ("second", "sqlite3"), ("maria", "mysql"):
    import pymysql; pymysql.install_as_MySQLdb(); pymysql.version_info = (2, 2, 7)
    connections.settings[alias] = connections.settings["default"] | {{"ENGINE": f"django.db.backends.{{engine}}"}}
check(DATABASES=["default", "second"])
check(DATABASES=["maria"], HOME="maria")
"""


def test_project_sells_and_checks_refuse_what_needs_nodes(shop: Shop, tmp_path: Path) -> None:
    parts, project = urlsplit(shop.url), tmp_path / "project"
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": shop.url.removeprefix("sqlite:///")}
    if parts.hostname:
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": parts.path[1:], "USER": str(parts.username)}
        database |= {"HOST": parts.hostname, "PORT": str(parts.port)}
    project.mkdir()
    command = [sys.executable, "-c", PROJECT.format(database=database)]
    done = subprocess.run(command, cwd=project, env=program_environment(), capture_output=True, text=True, timeout=120)
    assert done.stdout.splitlines() == [
        *("200", "200", "409", "500", "True"),
        "['charge-1', 'charge-2', 'charge-3'] ['charge-2', 'charge-3'] ['tea']",
        'RAFTCOORD["RESOLVER"] or RAFTCOORD["CREDENTIALS"]',
        "a second database (there are default, second)",
        "MySQL or MariaDB",
    ], done.stderr
    assert (shop.orders, list(project.iterdir())) == (["tea"], [])
