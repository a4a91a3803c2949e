"""The shop in docs/examples/shop.py survives kills of its services and nodes."""

from pathlib import Path

import pytest

from raftcoord import Aborted, Outcome
from tests.participants.shop_kills import in_three_languages, kill_everybody, open_shop
from tests.support.kill_harness import RAFTCOORD
from tests.support.until import until

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(
        not Path(RAFTCOORD).exists(), reason="the command raftcoord is not installed next to this Python"
    ),
]


@pytest.mark.slow("it kills each process once")
@pytest.mark.parametrize("kills", [8, pytest.param(16, marks=pytest.mark.nightly)])
def test_kills_neither_lose_nor_duplicate_orders(tmp_path: Path, kills: int) -> None:
    """``python -m tests.participants.shop_kills`` makes 200 kills of services in three languages."""
    assert kill_everybody(tmp_path, kills, instead={}).committed > 0


@pytest.mark.nightly
@pytest.mark.parametrize("languages", [1, 3])
def test_documented_order_commits_once(languages: int, tmp_path: Path) -> None:
    order = {
        "order": {"number": 17, "customer": "alice"},
        "stock": {"name": "tea", "amount": 2},
        "payment": {"name": "alice", "amount": 1900},
    }
    try:
        instead = in_three_languages(tmp_path) if languages > 1 else {}
    except LookupError as error:
        pytest.skip(f"NOT TESTED: a shop in three languages: {error}")
    with open_shop(tmp_path, instead) as shop:
        logs = [tmp_path / f"{place}'s http.log" for place in shop.urls]

        def all_are_ready() -> bool:
            printed = [log.read_text() for log in logs]
            assert all(" ready\n" in text for text in printed), printed
            return True

        until(all_are_ready, "every service prints that it is ready")
        assert shop.client.submit(order, timeout=10, wait="completed").committed
        again: Outcome = shop.client.submit(order, timeout=10)
        with pytest.raises(Aborted, match="by branch 'order': there is an order 17 already"):
            again.raise_if_aborted()
        assert shop.ask("payment", "/report") == {"taken": {"alice": 1900}}
