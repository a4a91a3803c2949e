"""Redis and MongoDB behind one interface, each with a login that can only read."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pymongo

from tests.participants.mongodb import support as mongodb_support
from tests.participants.redis import support as redis_support
from tests.support.paths import ROOT

PASSWORD = "hunter2"


class RedisSite:
    Seats = redis_support.Seats

    def __init__(self, server: redis_support.Server) -> None:
        self.server = server
        self.url = server.url
        self.reader_url = server.url.replace("//", f"//audit:{PASSWORD}@")
        (command,) = re.findall(r"`(ACL SETUSER audit .*?)`", (ROOT / "docs/guides/redis.md").read_text())
        server.db.execute_command(*command.replace("PASSWORD", PASSWORD).split())

    def dump(self) -> dict[str, Any]:
        return {key: self.server.db.dump(key) for key in self.server.db.scan_iter()}

    def restore(self, dump: dict[str, Any]) -> None:
        self.server.db.flushall()
        for key, value in dump.items():
            self.server.db.restore(key, 0, value)

    def repair(self, fix: str) -> bool:
        """Follow the audit's advice, and return False if it shows that the branch is already repaired."""
        (check,) = re.findall(r"`(ZSCORE .*?)`", fix)
        if self.server.db.execute_command(*check.split()) is not None:
            return False
        with self.server.db.pipeline() as transaction:
            for command in fix.partition("first run: ")[2].split("; "):
                transaction.execute_command(*command.split())
            transaction.execute()
        return True


class MongoSite:
    Seats = mongodb_support.Seats

    def __init__(self, host: str, db: Any) -> None:
        self.db = db
        self.url = f"mongodb://root:{PASSWORD}@{host}/shop?authSource=admin"
        self.reader_url = f"mongodb://audit:{PASSWORD}@{host}/shop"
        db.command("createUser", "audit", pwd=PASSWORD, roles=["read"])

    def dump(self) -> dict[str, Any]:
        names = set(self.db.list_collection_names()) - {"raftcoord_instances"}  # it has the heartbeats
        return {name: self.db[name].find().to_list() for name in names}

    def restore(self, dump: dict[str, Any]) -> None:
        for name in self.db.list_collection_names():
            self.db[name].delete_many({})
            if dump.get(name):
                self.db[name].insert_many(dump[name])

    def repair(self, fix: str) -> bool:
        (arguments,) = re.findall(r"first run: db\.raftcoord_branches\.replaceOne\((.*)\)$", fix)
        condition, record, options = json.loads(f"[{arguments}]")
        try:
            with self.db.client.start_session() as session, session.start_transaction():
                self.db.raftcoord_branches.replace_one(condition, record, session=session, **options)
        except pymongo.errors.DuplicateKeyError:
            return False
        return True


type Site = RedisSite | MongoSite


@contextmanager
def running_site(program: str, directory: Path) -> Iterator[Site]:
    if program != "mongod":
        with redis_support.running(directory, program=program) as redis:
            yield RedisSite(redis)
        return
    key = directory / "key"
    key.write_text("membersonly")
    key.chmod(0o600)
    with mongodb_support.running(directory, "--keyFile", str(key)) as server:
        server.admin.command("createUser", "root", pwd=PASSWORD, roles=["root"])
        with pymongo.MongoClient[Any](server.host, username="root", password=PASSWORD) as root:
            yield MongoSite(server.host, root.shop)
