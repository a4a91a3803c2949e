"""The documented consumers process each message exactly once, and ``txid_for`` is stable."""

from pathlib import Path
from typing import Any

import pytest

from raftcoord import LocalProtocolError, TxId, txid_for
from tests.testing.page_kills import kill_everywhere

EARLY = 100_000_000_000
"""The first Unix time (ms) that a key may have."""


@pytest.mark.parametrize(
    ("kind", "steps_min"),
    [
        pytest.param("databases", 20, marks=pytest.mark.slow("it kills at 20 points")),
        ("participants", 9),
    ],
)
def test_consumer_pays_once_despite_kills(tmp_path: Path, kind: str, steps_min: int) -> None:
    """``python -m tests.testing.page_kills`` makes 200 kills of each."""
    assert kill_everywhere(kind, tmp_path, 0).kills >= steps_min


def test_txid_for_is_stable() -> None:
    """The txid is a literal here. If a later release computed another one, work would run twice."""
    assert str(txid_for("pay order 17", 1_750_000_000_000)) == "01977420dc007d9da8bc56d153ad5901"
    assert txid_for("pay order 17", 1_750_000_000_000).ms == 1_750_000_000_000


def test_txid_for_depends_on_key_time_and_attempt() -> None:
    made = [
        txid_for("a", EARLY),
        txid_for("b", EARLY),
        txid_for("a", (1 << 48) - 1),
        txid_for("a", EARLY + 1),
        txid_for("a", EARLY, 1),
        txid_for("0 a", EARLY),
    ]
    assert len(set(made)) == len(made)
    assert all(TxId.parse(str(each)) == each for each in made)


@pytest.mark.parametrize(
    ("wrong", "shown"),
    [
        (("", EARLY), "key must be .*, got ''"),
        ((17, EARLY), "key must be .*, got 17"),
        (("a", EARLY + 0.5), "milliseconds, got 100000000000.5"),
        (("a", 1 << 48), "milliseconds, got 281474976710656"),
        # The nodes would soon forget a txid whose time is in seconds.
        (("a", 1_750_000_000), "milliseconds, got 1750000000. If this is in seconds"),
        (("a", EARLY, -1), "non-negative integer, got -1"),
        (("a", EARLY, True), "non-negative integer, got True"),
    ],
)
def test_txid_for_refuses_invalid_arguments(wrong: Any, shown: str) -> None:
    with pytest.raises(LocalProtocolError, match=shown):
        txid_for(*wrong)
