"""Orders keep the data right in each mix of this release and the previous one. Pass ``-s`` for the table."""

import itertools
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.judges.charges.events import KILLED_NODE, KILLED_PAYMENT, ONE_EXCEPTION
from tests.judges.charges.shop import Call, Sources, Table, open_shop
from tests.judges.releases.commits import PREVIOUS_RELEASE
from tests.judges.releases.sources import unpack

pytestmark = pytest.mark.cluster

MIXES = [old for count in (3, 2, 1, 0) for old in itertools.combinations(Sources._fields, count)]
"""The kinds of process that run the previous release."""
CALLS = [Call(method=method, timeout=30) for method in ("saga", "submit")]
"""They have the timeout of the saga guide in 0.14, whose default is shorter than the outages."""


@pytest.fixture(scope="module")
def before(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The source of the previous release."""
    return unpack(PREVIOUS_RELEASE, tmp_path_factory.mktemp("previous-release"))


@pytest.fixture(scope="module")
def table() -> Iterator[Table]:
    table = Table("Processes of the previous release, on three nodes: provider calls / distinct keys / refunds")
    yield table
    print(table)


@pytest.mark.nightly
@pytest.mark.parametrize("old", MIXES, ids=lambda old: "-".join(old) or "nothing")
def test_each_charge_is_kept_once_or_refunded(before: Path, table: Table, tmp_path: Path, old: tuple[str, ...]) -> None:
    wrong = {}
    with open_shop(tmp_path, nodes=3, sources=Sources(**dict.fromkeys(old, before))) as shop:
        for call, event in itertools.product(CALLS, (ONE_EXCEPTION, KILLED_PAYMENT, KILLED_NODE)):
            result = shop.place_order(event, call)
            table.add(f"{', '.join(old) or 'nothing'}: {call.method}", event.name, str(result))
            if result.wrong_data:
                wrong[call.method, event.name] = result.wrong_data
            elif not old and result.statement.keys > 1:
                wrong[call.method, event.name] = [f"the provider got {result.statement.keys} keys"]
    assert wrong == {}
