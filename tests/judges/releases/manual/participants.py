"""Follows the README and the guides about participants."""

import importlib.util
import re
import shutil
from subprocess import Popen

from raftcoord import Client
from raftcoord.processes.ports import find_free_ports
from tests.judges.releases.manual.project import PYTEST, Project, replaced
from tests.participants.mongodb import support as mongodb
from tests.participants.redis import support as redis
from tests.support.until import until

_WAIT_FOR_ACCOUNTS = """
for _ in $(seq 2400); do [ "$(grep -c ' ready$' accounts.log)" = 2 ] && break; sleep 0.05; done
"""


def _run_with_accounts(project: Project, script: str) -> str:
    """Run commands that start the README's two accounts, and wait until those are ready."""
    start = "python account.py alice & python account.py bob &\n"
    logged = "touch accounts.log\n" + start.replace(" &", " >> accounts.log &") + _WAIT_FOR_ACCOUNTS
    project.save("account.py", page="README")
    return project.run("trap 'kill $(jobs -p) 2> /dev/null || true' EXIT\n" + replaced(script, {start: logged}))


def _list_commands(project: Project) -> list[str]:
    return [each.code for each in project.manual.list_blocks(project.page) if each.fence == "sh"]


def follow_readme(project: Project) -> None:
    project.save("send.py")
    _install, _demo_and_tests, *commands = _list_commands(project)
    changes = {"mkdir ../bank && cd ../bank\n": "", "drill run kill-leader": "drill run kill-leader --dry-run"}
    script = replaced("".join(commands), changes)
    printed = _run_with_accounts(project, script)
    shown = re.findall(r"^python .*?  # (.*)$", script, re.M)
    assert len(shown) == 3
    assert re.search(".*".join(map(re.escape, shown)), printed, re.S), printed


def follow_first_cluster(project: Project) -> None:
    printed = _run_with_accounts(project, "".join(_list_commands(project)) + 'echo "first id: $txid"')
    [txid] = re.findall(r"^first id: (\w+)$", printed, re.M)
    assert f"COMMITTED {txid}" in printed
    assert project.query("alice.db", "SELECT cents FROM account") == [(900,)]
    states = re.findall(r"^n\d +\w+ +(COMMITTED|unknown) ", printed, re.M)
    assert sorted(states) == ["COMMITTED", "unknown", "unknown"], printed
    assert '"state":"COMMITTED"' in printed


def serve_accounts(project: Project, *names: str) -> None:
    """Start a cluster, and one of the README's accounts for each name. Each has 1000 cents."""
    project.start_cluster()
    project.save("account.py", page="README")
    for name in names:
        project.start(f"python account.py {name}")


def wait_for_balances(project: Project, **expected: int) -> None:
    def read_balances() -> dict[str, int]:
        return {name: project.query(f"{name}.db", "SELECT cents FROM account")[0][0] for name in expected}

    until(lambda: read_balances() == expected, f"the balances are {expected}")


def follow_checkout(project: Project) -> None:
    project.start_cluster()
    project.save("services.py", "checkout.py", "test_checkout.py", "drill.py")
    for command in project.block("sh start").splitlines():
        if command.endswith(" &"):
            project.start(command.removesuffix(" &"))
    calls = project.block("sh call")
    assert project.run(calls).splitlines() == [line.partition("# ")[2] for line in calls.splitlines()]
    assert "COMMITTED" in project.run(project.block("sh explain"))
    assert "1 passed" in project.run(f"{PYTEST} test_checkout.py")
    project.run(f"{project.block('sh drill').strip()} --dry-run")


def follow_participants(project: Project) -> None:
    project.start_cluster()
    project.save("seats.py", "run_seats.py", "book.py")
    service = project.start("python run_seats.py")
    assert project.run("python book.py; python book.py") == "booked\nseat A1 is taken\n"
    call = "import raftcoord\n" + replaced(project.block("python call"), {"A1": "A2"})
    assert [project.run_python(call) for _ in range(2)] == ["booked\n", "seat A2 is taken\n"]
    until(lambda: project.query("seats.db", "SELECT seat, sold FROM seats") == [("A1", 1), ("A2", 1)])
    service.terminate()
    assert service.wait(60) == 0


def follow_custom_participant(project: Project) -> None:
    seats = project.example("custom_participant/seats.py")
    assert project.block("participant excerpt") in seats
    project.write({"seats.py": seats})
    project.save("test_seats.py")
    assert " passed" in project.run(f"{PYTEST} test_seats.py")


_REMOTE_STEP = """
import os, threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from raftcoord import testing
from raftcoord.participants.steps import RemoteStep, VoteNo
from remote_step import Charge

class Provider(BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.path, self.rfile.read(int(self.headers["Content-Length"])).decode())
        self.send_response(200)
        self.end_headers()

server = ThreadingHTTPServer(("127.0.0.1", 0), Provider)
threading.Thread(target=server.serve_forever, daemon=True).start()
os.environ["PROVIDER_URL"] = f"http://127.0.0.1:{server.server_port}"

class Refusal(RemoteStep):
    def do(self, txid, payload):
        raise VoteNo("refused")
    def undo(self, txid, payload, result): ...

with testing.cluster() as cluster, cluster.client() as client:
    cluster.serve(Charge("charge", "sqlite:///charge.db"), "charge")
    cluster.serve(Refusal("refusal", "sqlite:///refusal.db"), "refusal")
    assert client.saga({"charge": 1}, wait="completed")
    assert client.saga({"charge": 1, "refusal": None}, wait="completed").reason == "refused"
"""


def follow_saga(project: Project) -> None:
    project.start_cluster()
    project.save("trip.py", "airline.py", "run_step.py")
    for name in ("trips", "flights"):
        project.start(f"python run_step.py {name}")
    saga = project.block("client.saga(")
    assert [project.run_python(saga) for _ in range(2)] == ["COMMITTED \n", "ABORTED flight LH400 is full\n"]
    until(lambda: project.query("trips.db", "SELECT count(*) FROM trips") == [(1,)], "the second trip is undone")

    project.write({"remote_step.py": project.example("remote_step.py")})
    assert project.run_python(_REMOTE_STEP) == "/charges 1\n/charges 1\n/refunds 1\n"


_MODELS_SETTINGS = """
INSTALLED_APPS = ["shop"]
SECRET_KEY = "test"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "stock.db", "TEST": {"NAME": "test.db"}}}
"""


def follow_models(project: Project) -> None:
    shutil.copytree(project.manual.examples / "models", project.path, dirs_exist_ok=True)
    assert project.block("asyncio.to_thread") in project.example("models/fastapi_app.py")
    assert project.block("app.app_context") in project.example("models/web.py")
    for block in project.manual.list_programs("models"):
        if block not in project.used:
            project.save(block.code.split()[1])
    project.write({"shop/__init__.py": "", "settings.py": _MODELS_SETTINGS})
    project.environment["DJANGO_SETTINGS_MODULE"] = "settings"
    assert "Ran 1 test" in project.run("python -m django test shop 2>&1")
    assert "1 passed" in project.run(f"{PYTEST} -p pytest_django.plugin test_shop.py")
    assert "3 passed" in project.run(f"{PYTEST} test_stock.py test_async_stock.py test_flask_stock.py")

    (port,) = find_free_ports(1)
    (project.path / "instance").mkdir()
    for command, file, table in (
        ("django serve_stock", "stock.db", "shop_item"),
        ("serve_stock", "stock.db", "items"),
        (f"uvicorn fastapi_app:app --port={port}", "stock.db", "items"),
        (f"gunicorn web:app --bind=127.0.0.1:{port}", "instance/stock.db", "items"),
    ):
        project.query(file, f"CREATE TABLE {table} AS SELECT 'tea' AS name, 3 AS free, 0 AS held")
        client = project.start_cluster()
        service = project.start(f"python -m {command}", ready="")
        _wait_for_refusal(service, client, {"item": "tea", "count": 4}, "sold out")
        assert client.submit({"stock": {"item": "tea", "count": 2}}, wait="completed")
        assert project.query(file, f"SELECT free, held FROM {table}") == [(1, 0)]
        service.terminate()
        service.wait(60)
        for path in project.path.glob(f"{file}*"):
            path.unlink()


def _wait_for_refusal(service: Popen[bytes], client: Client, payload: object, reason: str) -> None:
    """Wait until the participant ``stock`` in the process ``service`` is connected, and refuses ``payload``."""
    until(lambda: service.poll() is not None or client.submit({"stock": payload}).reason == reason, reason, 60)
    assert service.poll() is None


def _order_tea(client: Client) -> None:
    """Order two of the five units three times."""
    outcomes = [client.submit({"stock": {"item": "tea", "amount": 2}}) for _ in range(3)]
    assert [(each.committed, each.reason) for each in outcomes] == [(True, ""), (True, ""), (False, "sold out")]


def follow_redis(project: Project) -> None:
    server = project.enter_context(redis.running(project.path / "redis"))
    server.db.set("stock:tea", 5)
    project.environment["REDIS_URL"] = server.url
    client = project.start_cluster()
    project.save("stock.py")
    service = project.start(f"gunicorn --workers 2 stock:app --bind=127.0.0.1:{find_free_ports(1)[0]}", ready="")
    _wait_for_refusal(service, client, {"item": "tea", "amount": -1}, "invalid amount")
    _order_tea(client)
    until(lambda: server.db.mget("stock:tea", "sold") == [b"1", b"4"], "both orders are confirmed")


_MONGODB_IMPORTS = """
import asyncio, os, signal
from contextlib import asynccontextmanager
from raftcoord.participants.mongodb import MongoParticipant, VoteNo
from raftcoord.participants.serve import serve_in_thread
"""
# The guide leaves the models and functions to the reader. These write before they vote, so a no must roll back.
_MONGOENGINE = """
import mongoengine
mongoengine.connect(host=os.environ["MONGODB_URL"])

class Item(mongoengine.Document):
    name = mongoengine.StringField()
    meta = {"collection": "items"}

class Stock(MongoParticipant):
    def reserve(self, db, name):
        Item(name=name).save()
        if name == "refused":
            raise VoteNo("refused")
    def confirm(self, db, name): ...
    def cancel(self, db, name): ...

BLOCK
signal.pause()
"""
_BEANIE = """
from beanie import Document, init_beanie
from pymongo import AsyncMongoClient

class Item(Document):
    name: str
    class Settings:
        name = "items"

class Stock(MongoParticipant):
    async def reserve(self, db, name):
        await Item(name=name).insert()
        if name == "refused":
            raise VoteNo("refused")
    async def confirm(self, db, name): ...
    async def cancel(self, db, name): ...

BLOCK
async def main():
    async with lifespan(None):
        await asyncio.Event().wait()

asyncio.run(main())
"""
_DJANGO_MONGODB = """
import django
from django.conf import settings
from django.db import models

database = {"ENGINE": "django_mongodb_backend", "HOST": os.environ["MONGODB_URL"], "NAME": "shop"}
settings.configure(
    DATABASES={"default": database}, DEFAULT_AUTO_FIELD="django_mongodb_backend.fields.ObjectIdAutoField"
)
django.setup()

class Item(models.Model):
    name = models.CharField(max_length=20)
    class Meta:
        app_label, db_table = "shop", "items"

class Stock(MongoParticipant):
    def reserve(self, db, name):
        Item.objects.create(name=name)
        if name == "refused":
            raise VoteNo("refused")
    def confirm(self, db, name): ...
    def cancel(self, db, name): ...

BLOCK
signal.pause()
"""


def follow_mongodb(project: Project) -> None:
    server = project.enter_context(mongodb.running(project.path / "mongodb"))
    server.db.stock.insert_one({"_id": "tea", "left": 5})
    server.db.create_collection("items")
    project.environment["MONGODB_URL"] = server.url
    client = project.start_cluster()
    project.save("stock.py")
    service = project.start("python stock.py")
    _order_tea(client)
    until(lambda: server.db.sales.count_documents({"item": "tea", "amount": 2}) == 2, "both orders are confirmed")
    assert server.db.stock.find_one("tea")["left"] == 1

    for library, program, text in (
        ("mongoengine", _MONGOENGINE, "mongoengine.get_db"),
        ("beanie", _BEANIE, "init_beanie"),
        ("django_mongodb_backend", _DJANGO_MONGODB, "connection.database"),
    ):
        project.write({"service.py": _MONGODB_IMPORTS + program.replace("BLOCK", project.block(text))})
        if library == "beanie" and not importlib.util.find_spec(library):  # it has no release for the newest Python
            continue
        service.terminate()
        service.wait(60)
        service = project.start("python service.py", ready="")
        _wait_for_refusal(service, client, "refused", "refused")
        assert client.submit({"stock": library}, wait="completed")
        assert [each["name"] for each in server.db.items.find()] == [library]
        server.db.items.delete_many({})
