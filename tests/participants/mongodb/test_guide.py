"""The MongoDB guide's code runs as written, and the advice for a lost database works."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from raftcoord import Client, testing
from raftcoord.participants.serve import serve_in_thread
from tests.participants.mongodb.support import NO_BEANIE, Seats, Server
from tests.support.pages import block
from tests.support.until import until

pytestmark = pytest.mark.slow("it starts MongoDB and a service")

IMPORTS = """
import asyncio, os, sys
from contextlib import asynccontextmanager
from raftcoord.participants.mongodb import MongoParticipant, VoteNo
from raftcoord.participants.serve import serve_in_thread
"""

# The guide leaves the models and functions to the reader. These write before they vote, so a no must roll back.
MONGOENGINE = """
import mongoengine
mongoengine.connect(host=os.environ["MONGODB_URL"])

class Item(mongoengine.Document):
    name = mongoengine.StringField(unique=True)
    meta = {"collection": "guide_mongoengine"}

class Stock(MongoParticipant):
    def reserve(self, db, name):
        Item(name=name).save()
        if Item.objects(name="refused").count():
            raise VoteNo("refused")
    def confirm(self, db, name): pass
    def cancel(self, db, name): pass

GUIDE
sys.stdin.read()
"""

BEANIE = """
from beanie import Document, Indexed, init_beanie
from pymongo import AsyncMongoClient

class Item(Document):
    name: Indexed(str, unique=True)
    class Settings:
        name = "guide_beanie"

class Stock(MongoParticipant):
    async def reserve(self, db, name):
        await Item(name=name).insert()
        if await Item.find(Item.name == "refused").count():
            raise VoteNo("refused")
    async def confirm(self, db, name): pass
    async def cancel(self, db, name): pass

GUIDE
async def main():
    async with lifespan(None):
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""

DJANGO = """
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connections, models

database = {"ENGINE": "django_mongodb_backend", "HOST": os.environ["MONGODB_URL"], "NAME": "shop"}
settings.configure(
    DATABASES={"default": database}, DEFAULT_AUTO_FIELD="django_mongodb_backend.fields.ObjectIdAutoField"
)
application = get_wsgi_application()

class Item(models.Model):
    name = models.CharField(max_length=20, unique=True)
    class Meta:
        app_label, db_table = "shop", "guide_django"

with connections["default"].schema_editor() as editor:
    editor.create_model(Item)

class Stock(MongoParticipant):
    def reserve(self, db, name):
        Item.objects.create(name=name)
        if Item.objects.filter(name="refused").exists():
            raise VoteNo("refused")
    def confirm(self, db, name): pass
    def cancel(self, db, name): pass

GUIDE
sys.stdin.read()
"""


@pytest.fixture
def client(server: Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """A client of a new cluster. The environment names that cluster and the server."""
    with testing.cluster() as cluster, cluster.client() as client:
        monkeypatch.setitem(os.environ, "RAFTCOORD_URL", f"raftcoord://{cluster.config.nodes[0].client}")
        monkeypatch.setitem(os.environ, "MONGODB_URL", server.url)
        yield client


@contextmanager
def service(directory: Path, code: str) -> Iterator[subprocess.Popen[str]]:
    """Run ``code``. At the end, close its input, and require a clean exit."""
    (directory / "stock.py").write_text(code)
    command = [sys.executable, "stock.py"]
    with subprocess.Popen(command, cwd=directory, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
            log = process.communicate(timeout=60)[1]
        finally:
            process.kill()
    assert (process.returncode, "Traceback" in log) == (0, False), log


def test_service_sells_refuses_and_cancels(server: Server, client: Client, tmp_path: Path) -> None:
    server.db.stock.insert_one({"_id": "tea", "left": 5})
    with service(tmp_path, block("python", "# stock.py: a service on MongoDB")) as process:
        until(lambda: client.submit({"stock": {"item": "coffee", "amount": 1}}).reason == "sold out")
        assert not client.submit({"stock": {"item": "tea", "amount": -100}})
        assert not client.submit({"stock": {"item": {"$ne": ""}, "amount": 1}})
        with pytest.raises(ZeroDivisionError), client.transaction() as tx:  # noqa: PT012
            tx.call("stock", {"item": "tea", "amount": 5})
            assert server.db.stock.find_one("tea")["left"] == 0
            raise ZeroDivisionError
        until(lambda: server.db.stock.find_one("tea")["left"] == 5)
        outcomes = [client.submit({"stock": {"item": "tea", "amount": 2}}) for _ in range(3)]
        assert [each.committed for each in outcomes] == [True, True, False]
        assert outcomes[-1].reason == "sold out"
        until(lambda: server.db.sales.count_documents({"item": "tea", "amount": 2}) == 2)
        assert server.db.stock.find_one("tea")["left"] == 1
        process.terminate()


@pytest.mark.parametrize(
    ("library", "program", "first_line"),
    [
        pytest.param("mongoengine", MONGOENGINE, "def create_stock():", id="mongoengine"),
        pytest.param(
            "beanie", BEANIE, "@asynccontextmanager\nasync def lifespan(app):\n    database = AsyncMongo", id="beanie"
        ),
        pytest.param("django", DJANGO, "from django.db import connection\n\nserve_in_thread", id="django"),
    ],
)
def test_models_commit_and_roll_back(
    server: Server, client: Client, tmp_path: Path, library: str, program: str, first_line: str
) -> None:
    if library == "beanie":
        pytest.importorskip(library, reason=NO_BEANIE)
    with service(tmp_path, IMPORTS + program.replace("GUIDE", block("python", first_line))):
        until(lambda: client.submit({"stock": "refused"}).reason == "refused")
        assert client.submit({"stock": "tea"}, wait="completed")
        assert client.submit({"stock": "tea"}).cause == "voted-no"  # the unique index exists
    assert [each["name"] for each in server.db[f"guide_{library}"].find()] == ["tea"]


@pytest.mark.parametrize("remedy", ["restore", "replace"])
def test_participant_sells_again_after_its_records_are_lost(server: Server, client: Client, remedy: str) -> None:
    records = [server.db.raftcoord_participants, server.db.raftcoord_branches]
    with ExitStack() as stack:
        stop = stack.callback(serve_in_thread(lambda: Seats("seats", server.url), "seats"))
        until(lambda: client.submit({"seats": "a1"}, wait="completed").committed)
        until(lambda: not client.admin.transactions(state="open"), "the ledger has the end of the transaction")
        stop()
        backup = [list(each.find()) for each in records]
        for each in records:
            each.delete_many({})
        stop = stack.callback(serve_in_thread(lambda: Seats("seats", server.url), "seats"))
        until(lambda: client.admin.participants()[0].refused)
        if remedy == "restore":
            stop()
            for each, documents in zip(records, backup, strict=True):
                each.delete_many({})
                each.insert_many(documents)
            stack.callback(serve_in_thread(lambda: Seats("seats", server.url), "seats"))
        else:
            client.admin.replace_participant("seats", "ann")
        until(lambda: client.submit({"seats": "a2"}, wait="completed").committed)
    assert sorted(each["seat"] for each in server.db.sales.find()) == ["a1", "a2"]
