"""A MongoDB participant whose database has lost commits, or only seems to."""

from collections.abc import Callable
from contextlib import closing
from typing import Any

import pymongo
import pytest
from pymongo.server_api import ServerApi

from raftcoord import TxId
from raftcoord.participants.mongodb.records import MongoRecords
from tests.participants.lost_commits import LostCommitTests, get_lost, order, vote
from tests.participants.mongodb.support import Scripted, Server
from tests.participants.mongodb.test_connection import Commands


class TestLostCommits(LostCommitTests):
    def back_up(self, server: Server) -> Callable[[], None]:
        copy = server.db.raftcoord_branches.find().to_list()

        def restore() -> None:
            server.db.raftcoord_branches.delete_many({})
            for each in copy:
                server.db.raftcoord_branches.insert_one(each)

        return restore

    def replace_identity(self, server: Server) -> None:
        server.db.raftcoord_participants.update_one({}, {"$set": {"identity": "other"}})


def test_commit_that_is_newer_than_the_snapshot_is_no_loss(
    server: Server, scripted: Scripted, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A router's snapshot may be older than a commit through another router."""
    txid, find = TxId.new(), MongoRecords.find

    def find_before_order(*arguments: Any) -> Any:
        monkeypatch.setattr(MongoRecords, "find", find)
        found = find(*arguments)
        with closing(Scripted("stock", server.url)) as other:
            assert other.prepare(txid, None)
            other.commit(txid)
        return found

    scripted._get_store_history().expect_commits([txid])
    monkeypatch.setattr(MongoRecords, "find", find_before_order)
    vote(scripted)
    assert not get_lost(scripted)
    assert txid in scripted._get_store_history().get_expected(), "the vote has not seen that commit"


def test_request_has_one_read_and_loss_is_confirmed_with_the_strict_stable_api(server: Server) -> None:
    commands = Commands()
    with (
        pymongo.MongoClient[Any](server.url, event_listeners=[commands], server_api=ServerApi("1", True)) as client,
        closing(Scripted("stock", client.shop)) as participant,
    ):
        order(participant)
        commands.sent.clear()
        order(participant)
        names = [next(iter(each)) for each in commands.sent if "raftcoord_instances" not in each.values()]
        assert names == ["aggregate", "update", "commitTransaction"] * 2

        server.db.raftcoord_branches.delete_many({})
        commands.sent.clear()
        participant._verify_store_history()
        reads = [each for each in commands.sent if each.get("find") == "raftcoord_branches"]
        assert {each["readConcern"]["level"] for each in reads} == {"linearizable"}
        assert get_lost(participant)
