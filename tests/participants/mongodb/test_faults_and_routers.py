"""MongoDB participants with task groups, elections, a refused killSessions and two routers."""

import asyncio
import logging
from contextlib import closing, suppress
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import Any

import pymongo
import pytest
from pymongo.errors import DuplicateKeyError

from raftcoord import StorageError, TxId
from raftcoord.participants.interface import NotPrepared
from raftcoord.participants.mongodb import MongoParticipant, VoteNo, sessions
from tests.participants.mongodb.support import Scripted, counter, in_thread, increment, running, sharded
from tests.support.new_process import NewProcess
from tests.support.until import until

NOT_PRIMARY, ATLAS_ERROR = 10107, 8000


async def reserve_in_tasks(url: str, other: Any, has_group: bool) -> list[str]:
    deliveries = [other]

    async def take(db: Any, item: str) -> None:
        try:
            if item == "duplicate":
                await db.counters.insert_one({"_id": "calls"})
        except DuplicateKeyError:
            raise VoteNo("taken") from None
        await db.counters.update_one({"_id": "calls"}, {"$inc": {"value": 1}})

    class Stock(MongoParticipant):
        async def reserve(self, db: Any, items: list[str]) -> None:
            if deliveries:
                increment(deliveries.pop())
            if has_group:
                async with asyncio.TaskGroup() as group:
                    for each in items:
                        group.create_task(take(db, each))
            else:
                await asyncio.gather(*(take(db, each) for each in items))

        confirm = cancel = reserve

    async with pymongo.AsyncMongoClient[Any](url) as client:
        with closing(await asyncio.to_thread(Stock, "tasks", client.shop, loop=asyncio.get_running_loop())) as stock:
            votes = [await asyncio.to_thread(stock.prepare, TxId.new(), [each, "tea"]) for each in ("cup", "duplicate")]
    return ["yes" if each else "taken" if each.reason == "taken" else "failed" for each in votes]


def sell(url: str, has_faults: bool) -> list[Any]:
    def fail(command: str, code: int, times: int) -> None:
        data = {"failCommands": [command], "errorCode": code}
        mode = {"times": times} if has_faults else "off"
        db.client.admin.command("configureFailPoint", "failCommand", mode=mode, data=data)

    db = pymongo.MongoClient[Any](url).shop
    for name in db.list_collection_names():
        db[name].delete_many({})
    increment(db)
    votes = asyncio.run(reserve_in_tasks(url, db, has_faults))
    vars(sessions)["_HEARTBEAT_S"] = 0.02
    with closing(Scripted("stock", url)) as stock:
        fail("insert", NOT_PRIMARY, 1)
        with suppress(StorageError):
            stock.vote(lambda db: db.holds.insert_one({}))

        fail("killSessions", ATLAS_ERROR, 10_000)
        logging.getLogger("raftcoord").addHandler(log := BufferingHandler(100))
        instances = db.raftcoord_instances
        own, ended = (instances.find({"participant": each})[0] for each in ("stock", "tasks"))
        instances.insert_many([ended | {"_id": each, "participant": "stock"} for each in "ab"])
        (beats,) = instances.distinct("beats", {"_id": own["_id"]})
        until(lambda: instances.find_one({"_id": own["_id"], "beats": {"$gt": beats + 6}}))
    left = instances.count_documents({"participant": "stock"})
    return [*votes, counter(db), f"{db.holds.count_documents({})} held, {left} stored, {len(log.buffer)} logged"]


@pytest.mark.slow("it starts mongod")
def test_task_group_election_and_refused_kill_are_handled(in_new_process: NewProcess, tmp_path: Path) -> None:
    with running(tmp_path / "server") as server:
        assert in_new_process(sell, server.url, True) == ["yes", "taken", 4, "1 held, 1 stored, 1 logged"]
        assert in_new_process(sell, server.url, False) == ["yes", "taken", 4, "1 held, 1 stored, 0 logged"]


def finish_in_another_instance(first_url: str, second_url: str) -> str:
    db = pymongo.MongoClient[Any](first_url).shop
    start = counter(db)
    with closing(Scripted("stock", first_url)) as first, closing(Scripted("stock", second_url)) as second:
        second.function = increment
        for finish in [second.commit, second.abort] * 15:
            txid = TxId.new()
            assert first.vote(increment, txid)
            finish(txid)
            if finish == second.commit:  # as a node does
                first._get_store_history().expect_commits([txid])
        first._verify_store_history()
        second._verify_store_history()
        assert second.vote(lambda db: None)
        with pytest.raises(NotPrepared):
            second.commit(TxId.new())
    return f"{counter(db) - start} calls"


def read_other_shard_after_a_write(url: str) -> int:
    other, seen = pymongo.MongoClient[Any](url).other, []
    increment(other)
    with closing(Scripted("stock", url)) as stock:
        assert stock.vote(lambda db: (in_thread(increment, other), seen.append(counter(db.client.other))))
    return counter(other) - seen[-1]


@pytest.mark.nightly
def test_two_routers_lose_no_branch_and_shards_share_a_snapshot(in_new_process: NewProcess, tmp_path: Path) -> None:
    with sharded(tmp_path, "shop", "other") as (first, second):
        assert in_new_process(finish_in_another_instance, first.url, second.url) == "60 calls"
        assert in_new_process(finish_in_another_instance, first.url, first.url) == "60 calls"
        assert in_new_process(read_other_shard_after_a_write, first.url) == 1
