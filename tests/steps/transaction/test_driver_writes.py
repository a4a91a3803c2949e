"""What counts as a step's write on a driver's own connection. See also test_writes_in_steps.py."""

from contextlib import nullcontext

import pytest

from raftcoord import Attempt, LocalProtocolError
from tests.steps.provider import Provider, charge
from tests.steps.shop import SPEND, Shop
from tests.steps.transaction.test_writes_in_steps import READ, REFUSAL


@pytest.mark.parametrize("driver", ["pymysql"], indirect=True)
@pytest.mark.parametrize("body", [READ, SPEND])
@pytest.mark.filterwarnings("ignore:the step .* reads through")
def test_procedure_is_refused_only_if_it_writes(shop: Shop, provider: Provider, body: str) -> None:
    def buy(tx: Attempt) -> None:
        connection = shop.spend(tx)
        provider.hooks["charge"] = lambda: (cursor := connection.cursor(), cursor.execute("CALL run()"), cursor.close())
        tx.step(charge, "visa", 500)

    shop.orders.sql(f"CREATE PROCEDURE run() {body}")
    with pytest.raises(LocalProtocolError, match=REFUSAL) if body == SPEND else nullcontext():
        shop.client.run(buy, key="k")
    assert provider.paid == ([] if body == SPEND else [500])
