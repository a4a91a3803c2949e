"""The databases of the shops."""

from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank


@pytest.fixture
def banks(request: pytest.FixtureRequest) -> Iterator[list[Bank]]:
    """A new database for each server in the parameter, such as "postgresql+mariadb"."""
    kinds = {"postgresql": PostgreSqlBank, "mariadb": MariaDbBank}
    with ExitStack() as stack:
        names = request.param.split("+")
        yield [stack.enter_context(closing(kinds[name](request.getfixturevalue(name)))) for name in names]
