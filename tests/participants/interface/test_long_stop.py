"""A participant whose process ends before its second sweep still prunes."""

from contextlib import closing
from pathlib import Path

from raftcoord._internal.concurrency import loops
from raftcoord.participants.sqlite import SqliteParticipant
from tests.participants import seat_participant
from tests.participants.interface.long_stop import kept_by_first_sweep


def test_first_sweep_keeps_only_the_last_hour(tmp_path: Path) -> None:
    payloads = [{"seat": seat, "guest": "alice"} for seat in ("A1", "A2", "A3")]
    with closing(seat_participant.make(tmp_path)) as seats:
        assert loops.run(kept_by_first_sweep(seats, payloads)) == [False, True, True]


def test_first_batches_of_accounts_keep_only_the_last_hour(tmp_path: Path) -> None:
    payloads = [[{"op": "set", "key": "alice", "amount": amount}] for amount in range(3)]
    with closing(SqliteParticipant(tmp_path / "bank.db")) as bank:
        assert loops.run(kept_by_first_sweep(bank, payloads)) == [False, True, True]
