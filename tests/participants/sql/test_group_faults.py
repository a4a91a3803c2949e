"""A faulty function has a defined effect on the replies and data of its group.

``group_faults.json`` has the expected result of each scenario under "common", and the differences under the name of a
protocol, a driver or a setup. On PostgreSQL, for example, a swallowed error aborts the transaction.
"""

import json
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from raftcoord.databases import registry
from tests.databases.banks import PostgreSqlBank
from tests.databases.pooler import Pooler
from tests.participants.sql.group_faults import FUNCTIONS, run_faults
from tests.support.new_process import NewProcess
from tests.support.until import until

SETUPS = [
    *[(kind, driver) for kind in ("postgresql", "pgbouncer") for driver in ("psycopg", "psycopg2", "pg8000")],
    *[("mariadb", driver) for driver in ("pymysql", "mysql-connector", "mysqlclient", "mariadb")],
    ("mysql", "pymysql"),
]


def check_faults(
    request: pytest.FixtureRequest, in_new_process: NewProcess, kind: str, driver: str, functions: Sequence[str]
) -> None:
    if not any(each.name == driver and each.installed for known in registry.DATABASES for each in known.drivers):
        pytest.skip(f"{driver} is not installed")
    with ExitStack() as stack:
        place = request.getfixturevalue("postgresql" if kind == "pgbouncer" else kind)
        if kind == "pgbouncer":
            bank = stack.enter_context(closing(PostgreSqlBank(place)))
            pooler = stack.enter_context(closing(Pooler(place)))
            until(pooler.is_ready, "a connection through PgBouncer")
            place = pooler.url(bank.url.rpartition("/")[2])
        results = in_new_process(run_faults, place, driver, functions)
    recorded = json.loads(Path(__file__).with_name("group_faults.json").read_text())
    expected = recorded["common"] | (recorded["MySQL protocol"] if kind in ("mariadb", "mysql") else {})
    expected |= recorded.get(driver, {}) | recorded.get(f"{kind}/{driver}", {})
    assert list(results) == [scenario for scenario in expected if scenario.startswith(tuple(functions))]
    for scenario, result in results.items():
        assert result == expected[scenario], scenario
        assert len(set(map(tuple, result["applied"]))) == len(result["applied"]), f"{scenario}: applied twice"


@pytest.mark.slow("runs 64 scenarios")
@pytest.mark.parametrize(("kind", "driver"), [("postgresql", "psycopg"), ("mariadb", "pymysql")])
def test_faulty_function_has_the_expected_effect(
    request: pytest.FixtureRequest, in_new_process: NewProcess, kind: str, driver: str
) -> None:
    check_faults(request, in_new_process, kind, driver, ["reserve", "confirm"])


@pytest.mark.nightly
@pytest.mark.parametrize(("kind", "driver"), SETUPS)
def test_faulty_function_has_the_expected_effect_in_every_setup(
    request: pytest.FixtureRequest, in_new_process: NewProcess, kind: str, driver: str
) -> None:
    check_faults(request, in_new_process, kind, driver, FUNCTIONS)
