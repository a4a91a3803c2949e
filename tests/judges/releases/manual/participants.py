"""Follows the README and the guides about participants."""

import importlib.util
import re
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


def follow_readme(project: Project) -> None:
    project.save("account.py", "send.py", "purchase.py")
    project.write({"opening.py": project.block("both services, or neither") + "print('opening', outcome.state)"})
    commands = [each.code for each in project.manual.list_blocks("README") if each.fence == "sh"]
    script = "trap 'kill $(jobs -p) 2> /dev/null || true' EXIT\n" + "".join(commands[1:])  # the first runs these tests
    changes = {
        "python account.py alice &": "touch accounts.log\npython account.py alice >> accounts.log &",
        "python account.py bob &\n": f"python account.py bob >> accounts.log &{_WAIT_FOR_ACCOUNTS}",
        "kill %?alice": "python opening.py\nkill %?alice",
        "drill run kill-leader": "drill run kill-leader --dry-run",
    }
    printed = project.run(replaced(script, changes))
    shown = re.findall(r"^(?:python|raftcoord lab) .*?  # (.*)$", script, re.M)
    assert len(shown) == 7
    assert re.search(".*".join(map(re.escape, shown)), printed, re.S), printed
    states = re.findall(r"^n\d +\w+ +(COMMITTED|unknown) ", printed, re.M)
    assert sorted(states) == ["COMMITTED", "unknown", "unknown"], printed
    assert '"state":"COMMITTED"' in printed
    assert "opening COMMITTED" in printed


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


def follow_concepts(project: Project) -> None:
    serve_accounts(project, "alice", "bob")
    submit = project.block("client.submit")
    project.run_python(f"import raftcoord\nwith raftcoord.Client.from_env() as client:\n    {submit}assert outcome")
    wait_for_balances(project, alice=700, bob=1300)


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

    # The class uses SQLite's placeholders, so the thread keeps that database.
    in_thread = replaced(project.block("serve_in_thread"), {"postgresql://app@db/shop": "sqlite:///seats.db"})
    assert project.run_python(f"from seats import Seats\n{in_thread}{call.replace('A2', 'A3')}").endswith("booked\n")


def follow_custom_participant(project: Project) -> None:
    client = project.start_cluster()
    project.save("seats.py", "test_seats.py", "run_seats.py")
    assert " passed" in project.run(f"{PYTEST} test_seats.py")
    for command in project.block("participant run").splitlines():
        if command.endswith(" &"):
            project.start(command.removesuffix(" &"))
    project.write({"order.json": project.block('{"branches"')})
    assert project.run(project.block("submit order.json")).startswith("COMMITTED")
    assert client.submit({"seats": {"seat": "A1", "guest": "bob"}}).reason == "seat A1 is taken"


_REMOTE_STEPS = """
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
import django, httpx
from django.conf import settings
from django.db import models
from raftcoord import testing
from raftcoord.participants.steps import RemoteStep, VoteNo

class Provider(BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.path, self.rfile.read(int(self.headers["Content-Length"])).decode())
        self.send_response(200)
        self.end_headers()

server = ThreadingHTTPServer(("127.0.0.1", 0), Provider)
threading.Thread(target=server.serve_forever, daemon=True).start()
PROVIDER, provider = f"http://127.0.0.1:{server.server_port}", testing.FakeProvider()
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "customers.db"}})
django.setup()

class Customer(models.Model):
    card = models.TextField()
    class Meta:
        app_label = "shop"

class Refusal(RemoteStep):
    def do(self, txid, payload):
        raise VoteNo("refused")
    def undo(self, txid, payload, result): ...

BLOCK
with testing.cluster() as cluster, cluster.client() as client:
    cluster.serve(Charge("charge", f"sqlite:///charge-{server.server_port}.db"), "charge")
    cluster.serve(Refusal("refusal", f"sqlite:///refusal-{server.server_port}.db"), "refusal")
    assert client.saga({"charge": 1}, wait="completed")
    assert client.saga({"charge": 1, "refusal": None}, wait="completed").reason == "refused"
print(len(provider.charges), len(provider.refunds))
"""


def follow_saga(project: Project) -> None:
    project.start_cluster()
    project.save("trip.py", "airline.py", "run_step.py")
    for name in ("trips", "flights"):
        project.start(f"python run_step.py {name}")
    saga = project.block("client.saga(")
    assert [project.run_python(saga) for _ in range(2)] == ["COMMITTED \n", "ABORTED flight LH400 is full\n"]
    project.write({"trip.json": replaced(project.block('{"steps"'), {"LH400": "LH401"})})
    assert project.run(project.block("submit trip.json")).startswith("COMMITTED")
    until(lambda: project.query("trips.db", "SELECT count(*) FROM trips") == [(2,)], "the second trip is undone")

    project.query("customers.db", "CREATE TABLE shop_customer AS SELECT 1 AS id, 'visa' AS card")
    over_http, with_models = (
        project.run_python(_REMOTE_STEPS.replace("BLOCK", project.block(f"python remote-{name}")))
        for name in ("client", "models")
    )
    assert over_http == "/charges 1\n/charges 1\n/refunds 1\n0 0\n"
    assert with_models == "2 1\n"


_MODELS_SETTINGS = """
INSTALLED_APPS = ["shop"]
SECRET_KEY = "test"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "stock.db", "TEST": {"NAME": "test.db"}}}
"""


def follow_models(project: Project) -> None:
    for block in project.manual.list_programs("models"):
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


def follow_redis(project: Project) -> None:
    server = project.enter_context(redis.running(project.path / "redis"))
    server.db.set("stock:tea", 5)
    project.environment["REDIS_URL"] = server.url
    client = project.start_cluster()
    project.save("stock.py")
    service = project.start(f"gunicorn --workers 2 stock:app --bind=127.0.0.1:{find_free_ports(1)[0]}", ready="")
    _wait_for_refusal(service, client, {"item": "tea", "amount": -1}, "invalid amount")
    order = project.block("client.submit")
    assert [project.run_python(order) for _ in range(3)] == ["ordered\n", "ordered\n", "sold out\n"]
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
    project.save("stock.py", "order.py")
    service = project.start("python stock.py")
    assert project.run("python order.py; python order.py; python order.py") == "ordered\nordered\nsold out\n"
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
