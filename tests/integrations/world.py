"""Shared by the tests of frameworks: two banks, a client whose decisions can be disturbed, programs to kill, and
the resolver.
"""

import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest

from raftcoord import Client, Outcome, TxId, Verdict
from raftcoord.config import Config
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.resolver.resource import Resource
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import Branch
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank
from tests.support.paths import program_environment
from tests.support.until import until

NAMES = ("ledger", "orders", "cache")


class HookedClient(Client):
    """A client whose ``decide`` calls ``before(txid)`` first, or ``after(txid)`` afterwards."""

    before: Callable[[TxId], None] = staticmethod(lambda txid: None)
    after: Callable[[TxId], None] = staticmethod(lambda txid: None)

    def decide(self, txid: TxId | str, verdict: Verdict, *args: Any, **kwargs: Any) -> Outcome:
        self.before(TxId.parse(txid))
        outcome = super().decide(txid, verdict, *args, **kwargs)
        self.after(TxId.parse(txid))
        return outcome


class Banks:
    """``ledger`` in PostgreSQL and ``orders`` in MariaDB, with alice's 100 in each."""

    def __init__(self, postgresql: DatabaseServer, mariadb: DatabaseServer, config: Config) -> None:
        self.ledger, self.orders = PostgreSqlBank(postgresql), MariaDbBank(mariadb)
        self.config = config

    def all(self) -> tuple[Bank, ...]:
        return self.ledger, self.orders

    def balances(self) -> tuple[int, int]:
        return self.ledger.balance(), self.orders.balance()

    def reset(self) -> None:
        for bank in self.all():
            bank.sql("UPDATE accounts SET amount = 100 WHERE name = 'alice'")
            bank.sql("DELETE FROM accounts WHERE name <> 'alice'")

    def close(self) -> None:
        for bank in self.all():
            bank.close()

    def prepared(self, client: Client) -> list[TxId]:
        """Return the branches of this cluster that are prepared in these databases."""
        cluster = client.cluster_id()
        return [gid.txid for bank in self.all() for gid in bank.prepared_gids() if gid.cluster == cluster]

    def resolve(self, client: Client) -> None:
        """Run the resolver until nothing is prepared."""
        found = [
            Resource(ResourceConfig(Branch(name), bank.url), frozenset(NAMES), client, safety_s=0.0)
            for name, bank in zip(NAMES, self.all(), strict=False)
        ]
        try:
            until(lambda: [each.look(thorough=True) for each in found] and not self.prepared(client))
        finally:
            for each in found:
                each.close()

    def kill_at(self, module: str, *arguments: str) -> TxId:
        """Run ``module`` until it reaches its stop point, kill it with kill -9, and return the txid that it printed."""
        where = [str(self.config.path), self.ledger.url, str(self.orders.server.port), self.orders.database]
        child = subprocess.Popen(
            [sys.executable, "-m", module, *where, *arguments],
            stdout=subprocess.PIPE,
            text=True,
            env=program_environment(),
        )
        assert child.stdout is not None
        try:
            word, _, txid = child.stdout.readline().strip().partition(" ")
            assert word == "there", (word, child.poll())
            return TxId.parse(txid)
        finally:
            child.kill()
            child.wait()
            child.stdout.close()


def kill_case(stop: str, *values: str) -> Any:
    """Return test parameters for a kill at ``stop``.

    The default run kills just before the decision and between the two commits. The other points run nightly.
    """
    return pytest.param(stop, *values, marks=() if stop in ("decision", "second commit") else pytest.mark.nightly)
