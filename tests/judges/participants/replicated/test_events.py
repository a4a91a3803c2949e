"""The cases of this package. The default tests run a sample on PostgreSQL."""

import pytest

from tests.judges.participants.replicated.judge import CASES, judge
from tests.judges.participants.replicated.site import Settings

SAMPLE = ("synchronous-failover/postgresql/url", "asynchronous-failover/postgresql/sqlalchemy", "move/postgresql/url")

pytestmark = [pytest.mark.cluster, pytest.mark.slow("it starts replicated servers and two instances")]


@pytest.mark.parametrize(
    "name", [name if name in SAMPLE else pytest.param(name, marks=pytest.mark.nightly) for name in CASES]
)
def test_money_is_exact_or_loss_stops_orders_until_repaired(name: str) -> None:
    report = judge(CASES[name], Settings())
    assert report.faults == [], report.log
