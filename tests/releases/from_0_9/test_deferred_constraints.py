"""A deferred constraint gives the same vote as an immediate one."""

from __future__ import annotations

from contextlib import closing
from typing import Any

from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId
from tests.participants.holds import Holds
from tests.releases.commits import RELEASE_0_8
from tests.releases.pairs import Pair


def reserve(url: str, holds: list[Any]) -> list[str]:
    with closing(Holds("holds", url)) as participant:
        return [participant.prepare(TxId.new(), each).kind.name for each in holds]


def test_deferred_violation_is_a_no_vote(pair: Pair, postgresql: DatabaseServer) -> None:
    pair.changed(reserve, postgresql, [["at_commit", 99]], before="raises DatabaseBusy", now=["NO"])
    pair.same(reserve, postgresql, [["at_once", 99], ["at_commit", 1]], result=["NO", "YES"], as_in=RELEASE_0_8)
