"""Exception groups that a participant's functions raise."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord import TxId
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.steps import RemoteStep


@pytest.mark.parametrize(("other", "reason"), [(VoteNo("closed"), "sold out"), (KeyError("price"), "KeyError")])
def test_no_in_a_group_keeps_its_reason_and_hides_no_failure(other: Exception, reason: str, tmp_path: Path) -> None:
    class Stock(DatabaseParticipant):
        def reserve(self, connection: Any, payload: Any) -> None:
            raise ExceptionGroup("tasks", [VoteNo("sold out"), ExceptionGroup("tasks", [other])])

        confirm = cancel = reserve

    with closing(Stock("stock", f"sqlite:///{tmp_path}/stock.db")) as stock:
        assert reason in stock.prepare(TxId.new(), None).reason


def test_remote_step_is_undone_after_a_no_in_a_group(tmp_path: Path) -> None:
    undone = []

    class Booking(RemoteStep):
        def do(self, txid: TxId, payload: Any) -> None:
            raise ExceptionGroup("another task has booked", [VoteNo("sold out")])

        def undo(self, txid: TxId, payload: Any, result: Any) -> None:
            undone.append(payload)

    with closing(Booking("booking", f"sqlite:///{tmp_path}/booking.db")) as booking:
        with pytest.raises(ExceptionGroup):
            booking.prepare(txid := TxId.new(), "trip")
        booking.abort(txid)
    assert undone == ["trip"]
