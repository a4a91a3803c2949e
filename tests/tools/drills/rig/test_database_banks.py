"""Database banks record committed orders on both sides and keep no trace of refused orders."""

import contextlib
from collections.abc import Iterator
from dataclasses import replace

import pytest

from raftcoord import Aborted, Client, TxId
from raftcoord.databases import gid as gids
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.tools.drills.rig.database_banks import DatabaseBanks, OrderRefused, create_bank_database, pay
from raftcoord.tools.drills.rig.orders import HOME_BANK, Order, opening_balances_for
from raftcoord.types import Branch, State

AA = Branch("bank-aa")
ORDER = Order(7, "1", AA, "2", 2_500, "")
OVERDRAFT_ORDER = Order(8, "1", AA, "2", 200_00, "")


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    config = write_local_config(tmp_path_factory.mktemp("banks"), nodes=1)
    cluster = LocalCluster(config)
    cluster.start_all()
    try:
        with Client.from_config(config) as made:
            yield made
    finally:
        cluster.kill("n1")


@pytest.fixture(scope="module")
def banks(postgresql: DatabaseServer, mariadb: DatabaseServer) -> tuple[DatabaseBanks, DatabaseBanks]:
    home, other = create_bank_database(postgresql, "bank-home"), create_bank_database(mariadb, "other-banks")
    opening = opening_balances_for([ORDER])
    home.create_tables({HOME_BANK: opening[HOME_BANK]})
    other.create_tables({AA: opening[AA]})
    return home, other


def attempt(client: Client, banks: tuple[DatabaseBanks, DatabaseBanks], order: Order) -> TxId:
    home, other = banks
    with contextlib.closing(home.connect()) as pg, contextlib.closing(other.connect()) as my:
        with client.transaction() as tx:
            pay(order, tx.txid, tx.enlist(pg, home.name), tx.enlist(my, other.name))
        return tx.txid


def test_committed_order_is_stored_in_both_banks(client: Client, banks: tuple[DatabaseBanks, DatabaseBanks]) -> None:
    home, other = banks
    sum_before, home_before = home.read_balance_cents() + other.read_balance_cents(), home.read_balance_cents()
    txid = attempt(client, banks, ORDER)
    assert home.read_balance_cents() == home_before - ORDER.cents
    assert home.read_balance_cents() + other.read_balance_cents() == sum_before
    assert home.read_books()[HOME_BANK].finished[txid] is State.COMMITTED
    assert other.read_books()[AA].finished[txid] is State.COMMITTED
    assert home.fetch_rows("SELECT account, cents FROM payments WHERE order_id = 7") == [("1", -2_500)]
    assert txid not in (*home.list_prepared(), *other.list_prepared())  # other tests may have prepared branches


def committed_books(banks: tuple[DatabaseBanks, DatabaseBanks]) -> list[object]:
    """Return the books without prepared branches, which may belong to other tests on the same server."""
    return [{name: replace(found, prepared=()) for name, found in bank.read_books().items()} for bank in banks]


def test_refused_order_changes_neither_bank(client: Client, banks: tuple[DatabaseBanks, DatabaseBanks]) -> None:
    before = committed_books(banks)
    with pytest.raises(OrderRefused, match="order 8: account 1 of bank-home does not exist, or would be overdrawn"):
        attempt(client, banks, OVERDRAFT_ORDER)
    unknown = Order(9, "1", AA, "404", 1, "")
    with pytest.raises((OrderRefused, Aborted), match="account 404 of bank-aa"):
        attempt(client, banks, unknown)
    assert committed_books(banks) == before


def test_books_list_prepared_branch(banks: tuple[DatabaseBanks, DatabaseBanks]) -> None:
    for each, bank in zip(banks, (HOME_BANK, AA), strict=True):
        gid = gids.make("00000000000000bb", TxId.new(), each.name)
        with each.autocommit_session() as session:
            if session.dialect.name == "postgresql":
                statements, undo = ("BEGIN", f"PREPARE TRANSACTION '{gid}'"), f"ROLLBACK PREPARED '{gid}'"
            else:
                statements = (f"XA START {gid.xid}", f"XA END {gid.xid}", f"XA PREPARE {gid.xid}")
                undo = f"XA ROLLBACK {gid.xid}"
            cursor = session.connection.cursor()
            for statement in statements:
                cursor.execute(statement)
            assert gid.txid in each.list_prepared()
            assert gid.txid in each.read_books()[bank].prepared
            cursor.execute(undo)
        assert gid.txid not in each.list_prepared()
