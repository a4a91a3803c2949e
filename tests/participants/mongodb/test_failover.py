"""Votes in a replica set of three whose primary is cut off."""

from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from raftcoord import StorageError, TxId, Vote
from raftcoord.participants.mongodb import connection
from tests.participants.mongodb.support import Scripted, Server, counter, increment, started
from tests.support.until import until


def replicate(servers: list[Server], *, is_on: bool) -> None:
    for each in servers:
        count = each.admin.command("configureFailPoint", "stopReplProducer", mode="off" if is_on else "alwaysOn")[
            "count"
        ]
        if not is_on:
            each.admin.command("waitForFailPoint", "stopReplProducer", timesEntered=count + 1, maxTimeMS=60_000)


@pytest.mark.nightly
def test_yes_survives_a_failover_and_a_rolled_back_prepare_has_no_vote(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ExitStack() as stack:
        first, *others = servers = [stack.enter_context(started(tmp_path / at, "--replSet", "rs0")) for at in "abc"]
        first.initiate(*others)
        url = f"mongodb://{','.join(each.host for each in servers)}/shop?w=1&journal=false"
        participant = stack.enter_context(closing(until(lambda: Scripted("stock", url), seconds=90)))
        observer = stack.enter_context(closing(Scripted("stock", url)))
        kept, lost = TxId.new(), TxId.new()
        assert participant.vote(increment, kept) == Vote.yes()

        replicate(others, is_on=False)
        with monkeypatch.context() as patch:
            patch.setattr(connection, "STATEMENT_TIMEOUT_S", 1.0)
            for _ in range(2):
                with pytest.raises(StorageError):
                    participant.vote(increment, lost)
                assert counter(first.db) == 2
            with pytest.raises(StorageError):
                participant.commit(TxId.new())
            observer._get_store_history().expect_commits([TxId.new()])
            with pytest.raises(StorageError):  # a successor may have that commit
                observer._verify_store_history()
            assert not observer._get_store_history().has_loss
        first.kill()
        replicate(others, is_on=True)

        assert until(participant.prepared, seconds=90) == {kept}
        assert participant.vote(increment, lost) == Vote.yes()
        participant.commit(kept)
        until(lambda: [counter(each.db) for each in others] == [3, 3])
