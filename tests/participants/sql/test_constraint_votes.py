"""A deferred constraint gives the same vote as an immediate one."""

from contextlib import closing
from typing import Any

from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId
from tests.participants.sql.holds import Holds
from tests.support.new_process import NewProcess


def reserve(url: str, holds: list[Any]) -> list[str]:
    with closing(Holds("holds", url)) as participant:
        return [participant.prepare(TxId.new(), each).kind.name for each in holds]


def test_deferred_violation_is_a_no_vote(in_new_process: NewProcess, postgresql: DatabaseServer) -> None:
    assert in_new_process(reserve, postgresql, [["at_commit", 99]]) == ["NO"]
    assert in_new_process(reserve, postgresql, [["at_once", 99], ["at_commit", 1]]) == ["NO", "YES"]
