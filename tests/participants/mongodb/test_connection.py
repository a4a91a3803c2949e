"""URLs, the application's clients, authentication and unsuitable servers."""

import asyncio
import traceback
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import dns.name
import dns.resolver
import pymongo
import pytest
from pymongo import monitoring
from pymongo.errors import OperationFailure

from raftcoord import ConfigError, LocalProtocolError, StorageError, TxId, Vote
from raftcoord.participants.interface import NotPrepared
from raftcoord.participants.mongodb import connection, sessions
from raftcoord.participants.mongodb.connection import _connect
from raftcoord.processes.ports import find_free_ports
from tests.participants.mongodb.support import Scripted, Server, counter, increment, refuse, running, started
from tests.support.ports import CLOSED_PORT
from tests.support.until import Stopwatch, until

WRITE_CONCERNS = ["retryWrites=true&w=majority", "w=1&journal=false", "w=0", "journal=true"]
OTHER_OPTIONS = [
    "readConcernLevel=majority",
    "readConcernLevel=linearizable",
    "readPreference=secondaryPreferred",
    "readPreference=secondary&replicaSet=rs0",
    "timeoutMS=5000",
    "wtimeoutMS=5000",
    "retryWrites=false&retryReads=false",
    "directConnection=true",
]


class Commands(monitoring.CommandListener):
    def __init__(self) -> None:
        self.sent: list[Any] = []

    def started(self, event: Any) -> None:
        self.sent.append(event.command)

    def succeeded(self, event: Any) -> None:
        pass

    failed = succeeded


def use_every_operation(db: Any) -> None:
    items = db.items
    items.insert_one({"n": 1})
    items.insert_many([{"n": 2}, {"n": 3}])
    items.bulk_write([pymongo.InsertOne({"n": 4})])
    items.update_many({}, {"$inc": {"n": 1}})
    items.replace_one({"n": 2}, {"n": 6})
    items.find_one_and_update({"n": 3}, {"$set": {"n": 7}})
    items.delete_one({"n": 4})
    assert sorted(each["n"] for each in items.find(batch_size=2)) == sorted(items.distinct("n")) == [5, 6, 7]
    assert items.count_documents({}) == len(items.aggregate([], batchSize=2).to_list()) == 3


def check_operations(participant: Scripted, server: Server, function: Any = use_every_operation) -> None:
    assert participant.vote(lambda db: (function(db), refuse(db))).reason == "refused"
    assert server.db.items.count_documents({}) == 0
    txid = TxId.new()
    assert participant.vote(function, txid) == Vote.yes()
    assert (server.db.items.count_documents({}), participant.prepared()) == (3, {txid})


@pytest.mark.parametrize("options", WRITE_CONCERNS + OTHER_OPTIONS)
def test_url_options_work_and_do_not_weaken_the_commit(
    options: str, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    commands = Commands()
    monkeypatch.setattr(monitoring, "_LISTENERS", monitoring._LISTENERS._replace(command_listeners=[commands]))
    with closing(Scripted("stock", f"{server.url}&{options}")) as participant:
        check_operations(participant, server)
        participant.join("1" * 16)
    commits = [each for each in commands.sent if "commitTransaction" in each]
    updates = [each for each in commands.sent if each.get("update") == "raftcoord_participants"]
    assert [each["writeConcern"] for each in commits + updates] == [{"w": "majority", "j": True}] * 3
    assert {each["readConcern"]["level"] for each in commands.sent if "startTransaction" in each} == {"snapshot"}


def test_srv_url_works(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    def resolve(name: str, kind: str, **options: Any) -> Any:
        if kind == "TXT":
            return [SimpleNamespace(strings=[b"replicaSet=rs0"])]
        return Answer([SimpleNamespace(target=dns.name.from_text("127.0.0.1"), port=server.port)])

    class Answer(list[Any]):
        rrset = None

    monkeypatch.setattr(dns.resolver, "resolve", resolve)
    # PyMongo accepts only hosts in the parent domain of the URL's name.
    with closing(Scripted("stock", "mongodb+srv://cluster.0.0.1/shop?tls=false&w=majority")) as participant:
        check_operations(participant, server)


@pytest.mark.parametrize("options", OTHER_OPTIONS)
def test_suitable_client_works_and_stays_open(options: str, server: Server) -> None:
    with pymongo.MongoClient[Any](f"{server.url}&{options}", document_class=dict, tz_aware=True) as client:
        with closing(Scripted("stock", client.shop)) as participant:
            check_operations(participant, server, lambda db: use_every_operation(client.shop))
        assert client.admin.command("ping")


@pytest.mark.parametrize("options", WRITE_CONCERNS)
def test_client_with_write_concern_is_refused(options: str, server: Server) -> None:
    with pymongo.MongoClient[Any](f"{server.url}&{options}") as client:
        with pytest.raises(ConfigError, match="Remove w and journal"):
            Scripted("stock", client.shop)
        assert client.admin.command("ping")


def test_pymongo_still_sends_the_write_concern_in_a_bound_transaction(server: Server) -> None:
    """This is the reason for refusing such a client."""
    with pymongo.MongoClient[Any](server.url, w="majority") as client, client.start_session() as session:
        session.start_transaction()
        with session.bind(end_session=False), pytest.raises(OperationFailure, match="writeConcern"):
            use_every_operation(client.shop)


def test_mix_of_plain_and_async_is_refused(server: Server) -> None:
    class Mixed(Scripted):
        async def confirm(self, db: Any, payload: Any) -> None:
            pass

    async def main() -> None:
        loop = asyncio.get_running_loop()
        async with pymongo.AsyncMongoClient[Any](server.url) as client:
            for kind, database, given in [
                (Mixed, server.url, None),
                (Mixed, server.db, None),
                (Mixed, client.shop, loop),
                (Scripted, client.shop, loop),
            ]:
                with pytest.raises(LocalProtocolError, match="must be plain functions with a URL"):
                    kind("stock", database, loop=given)
            for database, given in (client.shop, None), (server.db, loop), (server.url, loop), (server.db.client, None):
                with pytest.raises(LocalProtocolError, match="pass a MongoDB URL"):
                    Scripted("stock", database, loop=given)

    asyncio.run(main())


@pytest.mark.parametrize(
    "url",
    [
        "app:secret@{}/shop",
        "mongodb://app:secret@{}",
        "mongodb://app:secret@@{}/shop",
        "mongodb://app:secret/@{}/shop",
        "mongodb://app:secret@{}/shop",
    ],
)
def test_bad_url_is_config_error_without_password(url: str, server: Server) -> None:
    with pytest.raises(ConfigError) as raised:
        Scripted("stock", url.format(server.host))
    assert "secret" not in "".join(traceback.format_exception(raised.value))


def test_unreachable_server_is_storage_error_without_password(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "STATEMENT_TIMEOUT_S", 0.1)
    with pytest.raises(StorageError, match="unavailable") as raised:
        Scripted("stock", f"mongodb://app:secret@127.0.0.1:{find_free_ports(1)[0]}/shop")
    assert "secret" not in str(raised.value)


@pytest.mark.slow("it starts mongod")
def test_role_read_write_is_sufficient(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "_HEARTBEAT_S", 0.05)
    (key := tmp_path / "key").write_text("membersonly")
    key.chmod(0o600)
    with running(tmp_path, "--keyFile", str(key)) as server:
        server.admin.command("createUser", "root", pwd="secret", roles=["root"])
        with pymongo.MongoClient[Any](server.host, username="root", password="secret") as root:
            root.shop.command("createUser", "app", pwd="secret", roles=["readWrite"])
            root.shop.command("createUser", "reader", pwd="secret", roles=["read"])
            root.admin.command("createUser", "monitor", pwd="secret", roles=["clusterMonitor"])
        with pymongo.MongoClient[Any](server.host, username="monitor", password="secret") as monitor:
            assert monitor.admin.command("getDefaultRWConcern")["defaultWriteConcern"]["w"] == "majority"
        for login in "", "app:secret2@", "reader:secret@":
            with pytest.raises(ConfigError, match="check the password, and grant the role readWrite") as raised:
                Scripted("stock", server.url.replace("//", f"//{login}"))
            assert "secret" not in str(raised.value)
        for database in "", "shop":
            with pytest.raises(ConfigError, match="authSource=admin"):
                Scripted("stock", f"mongodb://root:secret@{server.host}/{database}")
        Scripted("stock", f"mongodb://root:secret@{server.host}/shop?authSource=admin").close()
        url = server.url.replace("//", "//app:secret@")
        with closing(Scripted("stock", url)) as survivor, pymongo.MongoClient[Any](url) as client:
            txid = TxId.new()
            assert survivor.vote(increment, txid)
            with closing(Scripted("stock", client.shop)) as dead:
                abandoned = dead._get_sessions().transaction()
                client.shop.counters.delete_many({}, session=abandoned.__enter__())
            with pymongo.timeout(30):  # the server would abort the transaction after 60 s
                increment(client.shop)
            survivor.commit(txid)
            with pytest.raises(NotPrepared):  # this is confirmed by a linearizable read
                survivor.commit(TxId.new())
            assert (counter(client.shop), survivor.prepared()) == (3, set())


@pytest.mark.slow("it starts mongod twice")
def test_advice_for_standalone_server_keeps_its_data(tmp_path: Path) -> None:
    with started(tmp_path) as server:
        increment(server.db)
        with pytest.raises(ConfigError, match=r"same directory and `--replSet rs0`.*`rs.initiate\(\)`"):
            Scripted("stock", server.url)
        assert server.db.list_collection_names() == ["counters"]
        server.stop()
        server.arguments = ("--replSet", "rs0")
        server.start()
        server.admin.command("replSetInitiate", {})
        with closing(until(lambda: Scripted("stock", server.url))) as participant:
            assert participant.vote(increment)
        assert counter(server.db) == 2


@pytest.mark.nightly
def test_close_does_not_wait_for_a_server_that_is_down(tmp_path: Path) -> None:
    with running(tmp_path) as server:
        participant = Scripted("stock", server.url)
    watch = Stopwatch()
    participant.close()
    assert not watch.is_past(5)


@pytest.mark.parametrize(("options", "seconds"), [("", 35), ("?w=1&MaxIdleTimeMs=600000", 600)])
def test_idle_connections_expire_unless_the_url_sets_a_limit(options: str, seconds: int) -> None:
    with _connect(f"mongodb://127.0.0.1:{CLOSED_PORT}/shop{options}").client as client:
        assert client.options.pool_options.max_idle_time_seconds == seconds
