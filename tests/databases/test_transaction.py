"""client.transaction() over real databases: all branches commit or none does, and the program gets the true outcome."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcoord import Client, State
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank, SqliteBank


@pytest.fixture
def banks(postgresql: DatabaseServer, mariadb: DatabaseServer, tmp_path: Path) -> Iterator[dict[str, Bank]]:
    """A bank in each supported database."""
    made: dict[str, Bank] = {
        "ledger": PostgreSqlBank(postgresql),
        "orders": MariaDbBank(mariadb),
        "cache": SqliteBank(tmp_path / "cache.db"),
    }
    yield made
    for bank in made.values():
        bank.close()


PAIRS = [("ledger", "orders"), ("ledger", "cache"), ("orders", "cache"), ("ledger", "orders", "cache")]


@pytest.mark.parametrize("names", PAIRS, ids="-".join)
def test_block_commits_all_branches(client: Client, banks: dict[str, Bank], names: tuple[str, ...]) -> None:
    with client.transaction() as tx:
        for number, name in enumerate(names, 1):
            banks[name].add(tx.enlist(banks[name].connect(), name), number)
    assert [banks[name].balance() for name in names] == [100 + number for number in range(1, len(names) + 1)]
    assert not any(banks[name].prepared() for name in names)
    assert tx.outcome is not None
    assert client.status(tx.txid).state is State.COMMITTED


@pytest.mark.parametrize("names", PAIRS, ids="-".join)
def test_exception_rolls_back_all_branches(client: Client, banks: dict[str, Bank], names: tuple[str, ...]) -> None:
    tx = client.transaction()

    def block() -> None:
        with tx:
            for name in names:
                banks[name].add(tx.enlist(banks[name].connect(), name), 1)
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        block()
    assert [banks[name].balance() for name in names] == [100] * len(names)
    assert not any(banks[name].prepared() for name in names)
    assert client.status(tx.txid).state is State.UNDECIDED
