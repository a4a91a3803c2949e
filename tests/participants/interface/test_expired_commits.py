"""A participant that starts after more than a week acknowledges its last commits."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord.participants.sqlite import SqliteParticipant
from tests.participants import seat_participant
from tests.participants.interface.long_stop import repeat_commit_after_stop
from tests.support.new_process import NewProcess


async def restart_seats(days: int) -> list[bool]:
    with closing(seat_participant.make(Path.cwd())) as seats:
        return await repeat_commit_after_stop(seats, {"seat": "A1", "guest": "alice"}, days)


async def restart_accounts(days: int) -> list[bool]:
    with closing(SqliteParticipant("bank.db")) as bank:
        return await repeat_commit_after_stop(bank, [{"op": "set", "key": "alice", "amount": 1}], days)


@pytest.mark.parametrize("restart", [restart_seats, restart_accounts])
def test_expired_commit_is_kept_until_second_sweep(in_new_process: NewProcess, restart: Any) -> None:
    assert in_new_process(restart, 8) == [True, False]
    assert in_new_process(restart, 6) == [True, True]
