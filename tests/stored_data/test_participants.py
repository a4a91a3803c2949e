"""The branches of participants and saga steps that each commit has left are finished once, with their values."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord import TxId, VoteKind
from raftcoord.participants.sqlite import SqliteParticipant
from tests.stored_data import dumps
from tests.stored_data.databases import load_database
from tests.stored_data.programs.participants import CLUSTER, open_participant
from tests.stored_data.recordings import list_commits, read_expected, unpack

RETENTION_MS = 100 * 365 * 24 * 3600 * 1000
"""With the default, a participant would forget the recorded branches as soon as they are finished."""
STORES = [(commit, store) for commit in list_commits("work") for store in read_expected(commit).get("participants", ())]


@pytest.fixture(scope="module")
def redis(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    with pytest.importorskip("tests.participants.redis.support").running(tmp_path_factory.mktemp("redis")) as server:
        yield server


@pytest.fixture(scope="module")
def mongodb(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    with pytest.importorskip("tests.participants.mongodb.support").running(tmp_path_factory.mktemp("mongo")) as server:
        yield server


def load_store(request: pytest.FixtureRequest, folder: Path, store: str) -> str:
    """Return the URL of a store with the recorded contents."""
    if store == "redis":
        server = request.getfixturevalue("redis")
        server.db.flushall()
        dumps.load_redis(server.db, (folder / "redis.json").read_text())
    elif store == "mongodb":
        server = request.getfixturevalue("mongodb")
        server.db.command("dropDatabase")
        dumps.load_mongodb(server.db, (folder / "mongodb.json").read_text())
    else:
        return load_database(request, folder, store)
    return server.url


@pytest.mark.slow("the first test of each store starts its server")
@pytest.mark.parametrize(("commit", "store"), STORES)
def test_branches_are_finished_once_with_their_payload_and_result(
    commit: str, store: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    unpack("work", commit, tmp_path)
    url = load_store(request, tmp_path / "participants", store)
    for name, recorded in read_expected(commit)["participants"][store].items():
        branches = recorded["branches"]
        txids = {branch: TxId.parse(each["txid"]) for branch, each in branches.items()}
        seats = open_participant(name, url, has_snapshots=recorded["has_snapshots"], retention_ms=RETENTION_MS)
        with closing(seats):
            assert (seats.identity(), seats.cluster()) == (recorded["identity"], CLUSTER)
            assert set(seats.prepared()) == {txids["commits"], txids["aborts"]}
            for branch in ("committed", "aborted"):
                assert seats.prepare(txids[branch], branches[branch]["sent"]).kind is VoteKind.NO
            for branch in ("commits", "aborts"):
                vote = seats.prepare(txids[branch], branches[branch]["sent"])
                assert (vote.kind, vote.result) == (VoteKind.YES, branches[branch]["vote"])
            for branch in (*txids, *txids):
                finish = seats.commit if branch.startswith("commit") else seats.abort
                finish(txids[branch])
            assert not seats.prepared()
        confirm = ["confirm", branches["commits"]["payload"], branches["commits"]["result"]]
        cancel = ["cancel", branches["aborts"]["payload"], branches["aborts"]["result"]]
        assert seats.calls == ([cancel] if name == "database-step" else [confirm, cancel])


@pytest.mark.parametrize("commit", list_commits("work"))
def test_branches_in_accounts_file_are_finished_once(commit: str, tmp_path: Path) -> None:
    unpack("work", commit, tmp_path)
    txids = {branch: TxId.parse(txid) for branch, txid in read_expected(commit)["accounts"].items()}
    with closing(SqliteParticipant(tmp_path / "accounts.db", retention_ms=RETENTION_MS)) as bank:
        assert set(bank.prepared()) == {txids["commits"], txids["aborts"]}
        assert bank.balances() == {"committed": 90, "aborted": 100, "commits": 100, "aborts": 100}
        assert bank.prepare(TxId.new(), [{"op": "set", "key": "commits", "amount": 0}]).kind is VoteKind.NO  # locked
        for branch in (*txids, *txids):
            finish = bank.commit if branch.startswith("commit") else bank.abort
            finish(txids[branch])
        assert not bank.prepared()
        assert bank.balances() == {"committed": 90, "aborted": 100, "commits": 90, "aborts": 100}
