"""In PostgreSQL, requests share a transaction only if their class declares it."""

from __future__ import annotations

from contextlib import closing
from typing import Any

from raftcoord._internal.env import wall_ms
from raftcoord.participants import database
from raftcoord.participants.interface import Commit, Prepare
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId
from tests.databases.banks import PostgreSqlBank
from tests.releases.pairs import Pair


class Deposits(database.DatabaseParticipant):
    def reserve(self, connection: Any, amount: int) -> dict[str, int]:
        return {"transaction": connection.execute("SELECT txid_current()").fetchone()[0]}

    def confirm(self, connection: Any, amount: int) -> None:
        connection.execute("UPDATE accounts SET amount = amount + %s", [amount])

    def cancel(self, connection: Any, amount: int) -> None:
        pass


def prepare_three(url: str, attributes: dict[str, bool]) -> int:
    """Return the number of transactions that the requests have used."""
    database.GROUP_COMMIT_S = 60  # a busy machine ends groups early
    with closing(type("Declared", (Deposits,), attributes)("deposits", url)) as participant:
        replies = participant.run([Prepare(TxId.new(), amount, wall_ms() + 60_000) for amount in (1, 2, 4)])
    return len({vote.result["transaction"] for _, vote in replies})


def test_sharing_must_be_declared(pair: Pair, postgresql: DatabaseServer) -> None:
    pair.changed(prepare_three, postgresql, {}, before=1, now=3)
    pair.same(prepare_three, postgresql, {"share_transactions": True}, result=1)


def test_branches_of_a_shared_transaction_finish_after_the_upgrade(pair: Pair, postgresql: DatabaseServer) -> None:
    with closing(PostgreSqlBank(postgresql)) as bank:
        assert pair.run(prepare_three, bank.url, {}, is_earlier=True) == 1
        with closing(Deposits("deposits", bank.url)) as participant:
            participant.run([Commit(txid) for txid in participant.prepared()])
        assert bank.balance() == 107
