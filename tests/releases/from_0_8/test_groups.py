"""Combining a participant's statements changes neither its replies nor its data."""

from collections.abc import Sequence
from contextlib import ExitStack, closing

import pytest

from raftcoord.databases import registry
from tests.databases.banks import PostgreSqlBank
from tests.databases.pooler import Pooler
from tests.releases.from_0_8.group_programs import FUNCTIONS, run_faults
from tests.releases.pairs import Pair
from tests.support.until import until

SETUPS = [
    *[(kind, driver) for kind in ("postgresql", "pgbouncer") for driver in ("psycopg", "psycopg2", "pg8000")],
    *[("mariadb", driver) for driver in ("pymysql", "mysql-connector", "mysqlclient", "mariadb")],
    ("mysql", "pymysql"),
]


def compare(request: pytest.FixtureRequest, pair: Pair, kind: str, driver: str, functions: Sequence[str]) -> None:
    if not any(each.name == driver and each.installed for known in registry.DATABASES for each in known.drivers):
        pytest.skip(f"{driver} is not installed")
    results = []
    for is_earlier in (True, False):
        with ExitStack() as stack:
            place = request.getfixturevalue("postgresql" if kind == "pgbouncer" else kind)
            if kind == "pgbouncer":
                bank = stack.enter_context(closing(PostgreSqlBank(place)))
                pooler = stack.enter_context(closing(Pooler(place)))
                until(pooler.is_ready, "a connection through PgBouncer")
                place = pooler.url(bank.url.rpartition("/")[2])
            results.append(pair.run(run_faults, place, driver, functions, is_earlier=is_earlier))
    before, now = results
    for scenario, result in now.items():
        assert result == before[scenario], scenario
        assert len(set(map(tuple, result["applied"]))) == len(result["applied"]), f"{scenario}: applied twice"


@pytest.mark.slow("runs 64 scenarios on two releases")
@pytest.mark.parametrize(("kind", "driver"), [("postgresql", "psycopg"), ("mariadb", "pymysql")])
def test_faulty_function_has_the_same_effect(
    request: pytest.FixtureRequest, pair: Pair, kind: str, driver: str
) -> None:
    compare(request, pair, kind, driver, ["reserve", "confirm"])


@pytest.mark.nightly
@pytest.mark.parametrize(("kind", "driver"), SETUPS)
def test_faulty_function_has_the_same_effect_in_every_setup(
    request: pytest.FixtureRequest, pair: Pair, kind: str, driver: str
) -> None:
    compare(request, pair, kind, driver, FUNCTIONS)
