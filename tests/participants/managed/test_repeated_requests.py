"""A finished branch never runs again, even if the clock was set back or its record was deleted."""

import random
from pathlib import Path

import pytest

from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.types import TxId

BEGIN_MS = 1_700_000_000_000
RETENTION_MS = 2_000
WRONG_MS = (0, 0, 60_000, -60_000, -3_600_000)
PAYLOAD = [{"op": "add", "key": "a", "amount": 1}]


@pytest.mark.parametrize("seed", range(12))
def test_clock_changes_never_rerun_finished_branches(tmp_path: Path, seed: int) -> None:
    rng, true_ms, wrong_ms = random.Random(seed), BEGIN_MS, 0
    bank = SqliteParticipant(
        tmp_path / "bank.db",
        wall_ms=lambda: true_ms + wrong_ms,
        retention_ms=RETENTION_MS,
        entropy=rng.randbytes,
    )
    bank.open_accounts({"a": 0})
    ended: list[TxId] = []
    delayed: list[TxId] = []
    committed = 0
    for _ in range(400):
        true_ms += rng.randrange(300)
        if rng.random() < 0.05:
            wrong_ms = rng.choice(WRONG_MS)
        if ended and rng.random() < 0.5:  # a message that was delayed
            again = rng.choice(ended[-40:])
            assert not bank.prepare(again, PAYLOAD), f"{again} has ended, and was prepared again"
            continue
        delayed.append(TxId.new(true_ms, rng.randbytes(10)))
        txid = delayed.pop(rng.randrange(len(delayed))) if rng.random() < 0.7 else delayed[-1]
        if txid in delayed:
            continue
        if bank.prepare(txid, PAYLOAD) and rng.random() < 0.7:
            bank.commit(txid)
            committed += 1
        else:
            bank.abort(txid)
        ended.append(txid)
    assert committed
    assert bank.total() == committed
    bank.close()
