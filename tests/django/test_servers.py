"""The worker starts and stops with a web server, and does not start in a migration or a shell."""

import errno
import os
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import psycopg
import pytest

from raftcoord.processes.ports import find_free_ports
from raftcoord.tools.database_servers import DatabaseServer
from tests.django.example import Example, entry
from tests.support.until import until
from tests.tls.world import issued, with_certificates

pytestmark = pytest.mark.slow("it starts a Django project")

BIN = Path(sys.executable).parent
VIEWS = """
import asyncio, os, pathlib, time
from raftcoord.django import client

@task
def note(key):
    pathlib.Path("noted").write_text(str(os.getpid()))

@task
async def slow(key):
    pathlib.Path("begun").write_text(str(os.getpid()))
    while not os.path.exists("signalled"):
        await asyncio.sleep(0.02)
    await asyncio.sleep(1.5)
    await Order.objects.acount()
    pathlib.Path("ended").touch()

def begin(request):
    with client().lock("shop"), atomic(timeout=60):
        tx.after_commit(slow)
    return JsonResponse({})

@atomic(timeout=60)
def order(request):
    Item.objects.using("stock").update(amount=F("amount") - 1)
    Order.objects.create()
    return JsonResponse({})

def count(request):
    return JsonResponse(Order.objects.count(), safe=False)
"""
URLS = """
from shop import views
urlpatterns += [path(each.__name__, each) for each in (views.begin, views.order, views.count)]
"""
GREEN = """
import gevent
from django.db import connection
from shop.wsgi import application

@gevent.spawn
def query_while_the_client_starts():
    while True:
        connection.cursor().close()
        gevent.sleep(0.001)
"""
UWSGI = """
import uwsgi
from raftcoord.django import start_worker, stop_worker
from shop.wsgi import application

start_worker()
uwsgi.atexit = stop_worker
"""
SCHEDULE = """
import threading, shop.wsgi
from shop.views import atomic, note, tx
assert threading.active_count() == 1, threading.enumerate()
with atomic("default", timeout=60):
    tx.after_commit(note)
"""
PRELUDE = """
import threading, shop.wsgi
from django.core.management import call_command, execute_from_command_line
from django.db.models.signals import post_migrate, pre_migrate
from raftcoord.django import atomic, start_worker, stop_worker

def workers():
    with atomic("default", timeout=60):
        pass
    return [each.name for each in threading.enumerate()].count("raftcoord worker")

def expect_no_worker(**_):
    assert workers() == 0
"""
SERVERS = {
    "gevent": "gunicorn --bind 127.0.0.1:{} -k gevent shop.green",
    "gevent-preload": "gunicorn --bind 127.0.0.1:{} -k gevent --preload -c shop/patched.py shop.wsgi",
    "uvicorn": "uvicorn --port {} shop.asgi:application",
    "uvicorn-workers": "uvicorn --port {} --workers 2 shop.asgi:application",
    "gunicorn": "gunicorn --bind 127.0.0.1:{} shop.wsgi",
    "gunicorn-preload": "gunicorn --bind 127.0.0.1:{} --threads 8 --preload shop.wsgi",
    "gunicorn-uvicorn": "gunicorn --bind 127.0.0.1:{} -k uvicorn.workers.UvicornWorker shop.asgi",
    "hypercorn": "hypercorn --bind 127.0.0.1:{} shop.asgi:application",
    "daphne": "daphne --bind 127.0.0.1 --port {} shop.asgi:application",
    "waitress": "waitress-serve --listen 127.0.0.1:{} shop.wsgi:application",
    "uwsgi": "pyuwsgi --http-socket 127.0.0.1:{} --master --enable-threads --lazy-apps -w shop.hooks "
    "--hook-master-start 'unix_signal:15 gracefully_kill_them_all'",
    "runserver": "python manage.py runserver {}",
    "runserver-noreload": "python manage.py runserver --noreload {}",
}


def project(directory: Path, **settings: object) -> Example:
    made = Example(directory, **settings)
    asgi = (made.path / "shop" / "wsgi.py").read_text().replace("wsgi", "asgi")
    for module, code in {"views": VIEWS, "urls": URLS, "asgi": asgi, "green": GREEN, "hooks": UWSGI}.items():
        made.append(module, code)
    made.append("patched", "from gevent import monkey; monkey.patch_all()")
    made.run("-c", PRELUDE + "call_command('migrate'); call_command('migrate', database='stock')")
    assert not (made.path / "raftcoord-data").exists()
    return made


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Example]:
    made = project(tmp_path_factory.mktemp("servers"))
    yield made
    made.run(str(BIN / "raftcoord"), "down", "-c", "raftcoord-data")


@contextmanager
def serving(shop: Example, name: str) -> Iterator[tuple[subprocess.Popen[bytes], int]]:
    (port,) = find_free_ports(1)
    program, *arguments = shlex.split(SERVERS[name].format(port))
    environment = {**shop.environment, "HOME": str(shop.path)}  # gunicorn writes there
    with subprocess.Popen([BIN / program, *arguments], cwd=shop.path, env=environment, process_group=0) as server:
        try:
            yield server, port
        finally:
            with suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)


def is_refused(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == errno.ECONNREFUSED


def post(port: int, path: str) -> str:
    with closing(HTTPConnection("127.0.0.1", port, timeout=90)) as connection:
        connection.request("POST", path)
        response = connection.getresponse()
        assert response.status == 200
        return response.read().decode()


@pytest.mark.parametrize(
    "name",
    [
        name if name in ("gevent", "uvicorn", "gunicorn") else pytest.param(name, marks=pytest.mark.nightly)
        for name in SERVERS
    ],
)
def test_worker_starts_and_stops_with_server(shop: Example, name: str, capfd: pytest.CaptureFixture[str]) -> None:
    noted, begun, signalled, ended = files = [shop.path / each for each in ("noted", "begun", "signalled", "ended")]
    for file in files:
        file.unlink(missing_ok=True)
    shop.run("manage.py", "shell", "-c", SCHEDULE)
    with serving(shop, name) as (server, port):
        pid = int(until(noted.read_text, "a task before the first request"))
        assert (pid == server.pid) == (name in ("uvicorn", "daphne", "waitress", "runserver-noreload"))
        orders = int(until(lambda: post(port, "/count"), "the server"))
        post(port, "/begin")
        until(begun.exists, "the slow task")
        post(port, "/order")
        assert int(post(port, "/count")) == orders + 1
        os.kill(pid if name == "runserver" else server.pid, signal.SIGTERM)  # the reloader would kill its child
        if name == "gunicorn":
            until(lambda: is_refused(port), "the port to close while the task is running", 5)
        signalled.touch()
        server.wait(60)
    assert ended.exists()
    assert "slow" not in shop.run("manage.py", "raftcoord", "job", "ls", "--all")
    assert "Traceback" not in (errors := capfd.readouterr().err), errors


@pytest.mark.nightly
def test_gevent_serves_concurrent_orders_with_url_and_tls(
    postgresql: DatabaseServer, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    databases = {alias: entry(postgresql, f"green_{os.urandom(4).hex()}") for alias in ("default", "stock")}
    with psycopg.connect(postgresql.url(), autocommit=True) as admin:
        for each in databases.values():
            admin.execute(f"CREATE DATABASE {each['NAME']}")
    config = with_certificates(tmp_path, nodes=1)
    (node,) = config.nodes
    options = {"URL": f"raftcoord://{node.client}", "CREDENTIALS": str(issued(config, "client:shop"))}
    shop = project(tmp_path, DATABASES=databases, RAFTCOORD=options)
    with psycopg.connect(postgresql.url(databases["stock"]["NAME"]), autocommit=True) as stock:
        stock.execute("INSERT INTO shop_item VALUES ('tea', 20)")
        try:
            shop.run(str(BIN / "raftcoord"), "up", "-d", "-c", str(config.path))
            with serving(shop, "gevent") as (server, port), ThreadPoolExecutor(5) as pool:
                until(lambda: post(port, "/count"), "the server")
                post(port, "/begin")
                until((shop.path / "begun").exists, "the slow task")
                list(pool.map(post, [port] * 20, ["/order"] * 20))
                assert post(port, "/count") == "20"
                server.terminate()
                (shop.path / "signalled").touch()
                assert server.wait(60) == 0
        finally:
            shop.run(str(BIN / "raftcoord"), "down", "-c", str(config.path))
        assert stock.execute("SELECT amount FROM shop_item").fetchall() == [(0,)]
    assert (shop.path / "ended").exists()
    assert "Traceback" not in (errors := capfd.readouterr().err), errors


def test_async_tasks_run_while_process_exits(shop: Example) -> None:
    program = """
import time, shop.wsgi
from shop.views import atomic, task, tx

@task
async def late(key):
    time.sleep(0.1)
    print("<sent>")

with atomic("default", timeout=60):
    [tx.after_commit(late) for _ in range(20)]
"""
    assert shop.run("-c", program).count("<sent>") == 20


def test_transaction_in_shell_starts_no_worker(shop: Example) -> None:
    program = SCHEDULE + "print([each.name for each in threading.enumerate()])"
    assert "raftcoord worker" not in shop.run("manage.py", "shell", "-c", program)


def test_stopped_worker_starts_again_only_on_demand(shop: Example) -> None:
    program = """
for call, expected in ((stop_worker, 0), (start_worker, 1), (start_worker, 1), (stop_worker, 0), (start_worker, 1)):
    call()
    assert workers() == expected
"""
    shop.run("-c", PRELUDE + program)


def test_worker_waits_for_programmatic_migration(shop: Example) -> None:
    shop.run("-c", PRELUDE + "pre_migrate.connect(expect_no_worker); call_command('migrate'); assert workers() == 1")


def test_migrate_command_starts_no_worker_outside_its_signals(shop: Example) -> None:
    program = "expect_no_worker(); post_migrate.connect(expect_no_worker); execute_from_command_line()"
    shop.run("-c", PRELUDE + program, "migrate")


@pytest.mark.nightly
def test_flush_deletes_keys_and_runs_projects_own_flush_command(shop: Example) -> None:
    (commands := shop.path / "shop" / "management" / "commands").mkdir(parents=True, exist_ok=True)
    (commands / "flush.py").write_text("""
from django.core.management.commands import flush

class Command(flush.Command):
    def handle(self, **options):
        print("<own>")
        super().handle(**options)
""")
    program = """
import io, itertools, sys
from django.test import override_settings

runs = itertools.count()
once = atomic("default", key=lambda: "k", timeout=60)(lambda: next(runs))
assert once() == 0
for answer, expected in (("no", 0), ("yes", 1)):
    sys.stdin = io.StringIO(answer)
    call_command("flush")
    assert once() == expected
call_command("check", fail_level="WARNING")
with override_settings(INSTALLED_APPS=["shop", "raftcoord.django"]):
    call_command("check")
"""
    output = shop.run("-c", PRELUDE + program)
    assert (output.count("<own>"), output.count("raftcoord.W007")) == (2, 1)
