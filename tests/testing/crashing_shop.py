"""The shop of checkout.py on a test cluster, for the tests of ``crash_test``."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from raftcoord import testing
from raftcoord._internal import failure_points
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank, SqliteBank
from tests.testing import checkout
from tests.testing.checkout import provider


class Shop:
    def __init__(self, banks: dict[str, Bank], cluster: testing.OneNodeCluster) -> None:
        self.banks, self.cluster, self.client = banks, cluster, cluster.client()

    def reset(self) -> None:
        provider.reset()
        for bank in self.banks.values():
            bank.sql("UPDATE accounts SET amount = 0")

    def buy(self, key: str) -> None:
        checkout.buy(self.client, self.cluster.config, key)

    def books(self) -> tuple[int, ...]:
        calls = map(len, (provider.charges, provider.refunds, provider.mails))
        return (*(bank.balance() for bank in self.banks.values()), *calls)

    def check(self) -> None:
        orders, sold, charges, refunds, mails = self.books()
        assert orders == sold == charges - refunds == mails <= 1

    def crash(self, action: Callable[[str], object], only: str | None = None) -> list[str]:
        return self.cluster.crash_test(action, self.check, setup=self.reset, only=only)


@pytest.fixture
def shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    kind = getattr(request, "param", "sqlite")

    def bank(name: str) -> Bank:
        if kind == "sqlite":
            return SqliteBank(tmp_path / name)
        return (PostgreSqlBank if kind == "postgresql" else MariaDbBank)(request.getfixturevalue(kind))

    with ExitStack() as stack:
        banks = {name: stack.enter_context(closing(bank(name))) for name in ("orders", "stock")}
        yield Shop(banks, stack.enter_context(testing.cluster({name: each.url for name, each in banks.items()})))
    assert failure_points.hook is None
