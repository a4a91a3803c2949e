"""The Redis, MongoDB and built-in participants start and prune without reading the branches that they keep."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from raftcoord._internal.env import wall_ms
from raftcoord.participants.sqlite import SqliteParticipant, accounts
from raftcoord.types import TxId, Verdict
from tests.judges.ageing.reads import DAY_MS, check_growth
from tests.participants.mongodb import support as mongodb
from tests.participants.redis import support as redis

LIVE = 2_000
EXPIRED = 50


def make_txids(scale: int) -> list[TxId]:
    """Return the txids of finished branches. The number of expired ones does not depend on ``scale``."""
    expired = [TxId.new(wall_ms() - 8 * DAY_MS) for _ in range(EXPIRED)]
    return expired + [TxId.new(wall_ms() - DAY_MS) for _ in range(LIVE * scale)]


def test_redis_participant_reads_only_expired_branches(tmp_path: Path) -> None:
    def measure(scale: int) -> dict[str, int]:
        key = f"raftcoord:stock{scale}:committed"
        server.db.zadd(key, {str(txid): txid.ms for txid in make_txids(scale)})
        server.db.config_resetstat()
        with closing(redis.Scripted(f"stock{scale}", server.url)) as participant:
            assert not participant.prepared()
        commands = server.db.info("commandstats")  # includes those of scripts; Redis does not count elements
        assert not commands.keys() & {"cmdstat_keys", "cmdstat_scan", "cmdstat_zscan"}
        assert server.db.zcard(key) == LIVE * scale
        return {"commands": sum(each["calls"] for each in commands.values())}

    with redis.running(tmp_path) as server:
        check_growth(measure)


@pytest.mark.slow("starts a MongoDB server")
def test_mongodb_participant_reads_only_expired_branches(tmp_path: Path) -> None:
    def count_examined() -> int:
        counters = server.admin.command("serverStatus")["metrics"]["queryExecutor"]
        return int(counters["scanned"] + counters["scannedObjects"])

    def measure(scale: int) -> dict[str, int]:
        name = f"stock{scale}"
        mongodb.Scripted(name, server.url).close()
        server.db.raftcoord_branches.insert_many(
            {"_id": f"{name}:{txid}", "owner": name, "txid": str(txid), "at_ms": txid.ms, "state": "committed"}
            for txid in make_txids(scale)
        )
        before = count_examined()
        with closing(mongodb.Scripted(name, server.url)) as participant:
            assert not participant.prepared()
            assert participant._with_records(lambda records: records.newest_finished_ms()) > wall_ms() - 2 * DAY_MS
        examined = count_examined() - before
        assert server.db.raftcoord_branches.count_documents({"owner": name}) == LIVE * scale
        return {"keys and documents": examined}

    with mongodb.running(tmp_path) as server:
        check_growth(measure)


def test_built_in_participant_reads_only_expired_branches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ticks: list[None] = []
    connect = accounts._connect

    def connect_and_count(path: Path) -> sqlite3.Connection:
        connection = connect(path)
        connection.set_progress_handler(lambda: ticks.append(None), 10)
        return connection

    def measure(scale: int) -> dict[str, int]:
        path = tmp_path / f"{scale}.db"
        txids = make_txids(scale)
        with closing(accounts.AccountsFile(path)) as file:
            file.write(accounts.Changes(finished={txid: (Verdict.COMMIT, txid.ms) for txid in txids}))
        ticks.clear()
        with closing(SqliteParticipant(path)) as participant:
            assert not participant.prepared()
            participant.abort(TxId.new())
            assert participant.finished(txids[0]) is None
        return {"tens of instructions": len(ticks)}

    monkeypatch.setattr(accounts, "_connect", connect_and_count)
    check_growth(measure)
