"""The unmodified model of SQLAlchemy's tutorial over two engines. Its program is killed with kill -9 at every point."""

import pytest

from raftcoord import Client, State
from tests.integrations.shop import Shop
from tests.integrations.sqlalchemy_program import PLAIN_STOPS
from tests.integrations.stop_points import STOPS
from tests.integrations.world import kill_case
from tests.support.until import until

COMMITS = {*STOPS[STOPS.index("first commit") :], "end"}
"""The stop points after the decision."""


@pytest.mark.parametrize("stop", [kill_case(stop) for stop in ("flush", *STOPS, "end")])
def test_commit_is_atomic_at_every_kill_point(shop: Shop, client: Client, stop: str) -> None:
    txid = shop.kill_at("tests.integrations.sqlalchemy_program", "ours", stop)
    shop.resolve(client)
    rows = 1 if stop in COMMITS else 0
    assert shop.rows() == (rows, rows)
    state = client.resolve(txid).state
    assert state is (State.COMMITTED if rows else State.ABORTED)
    assert client.admin.damages(txid).total == 0
    if rows:
        until(lambda: shop.resolve(client) or not client.admin.show(txid)["outstanding"])  # type: ignore[index]


def prepared_by_sqlalchemy(shop: Shop) -> list[tuple[str, str]]:
    """Return the prepared branches with SQLAlchemy's own ids on each side."""
    ledger = shop.ledger.sql(
        "SELECT gid FROM pg_prepared_xacts WHERE database = current_database() AND gid LIKE '%\\_sa\\_%'"
    )
    orders = [bytes(data)[:length].decode() for _, length, _, data in shop.orders.sql("XA RECOVER")]
    return [("ledger", gid) for (gid,) in ledger] + [("orders", gid) for gid in orders if gid.startswith("_sa_")]


def roll_back_blindly(shop: Shop) -> None:
    """Roll back everything that is prepared, as people do if no decision is recorded."""

    def finish() -> bool:
        for side, gid in prepared_by_sqlalchemy(shop):
            if side == "ledger":
                shop.ledger.sql(f"ROLLBACK PREPARED '{gid}'")
            else:
                shop.orders.sql(f"XA ROLLBACK '{gid}'")
        return not prepared_by_sqlalchemy(shop)

    until(finish)


@pytest.mark.nightly
def test_native_twophase_is_not_atomic_if_killed_between_commits(shop: Shop, client: Client) -> None:
    """The program is killed between the two commits. One side has the row, and the other side's is rolled back."""
    diverged = []
    for stop in PLAIN_STOPS:
        shop.clear(client)
        shop.kill_at("tests.integrations.sqlalchemy_program", "plain", stop)
        shop.orders.until_released()
        roll_back_blindly(shop)
        users, addresses = shop.rows()
        if users != addresses:
            diverged.append(stop)
    assert diverged == ["second commit"]
