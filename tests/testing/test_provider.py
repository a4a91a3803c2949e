"""The fake provider."""

import subprocess
import sys
from typing import Any

import pytest

from raftcoord.testing import FakeProvider
from tests.support.paths import ROOT


@pytest.mark.parametrize(("keys", "count"), [("abc", 1), ([None] * 3, 2)])
def test_idempotency_key_deduplicates_calls(keys: list[str | None], count: int) -> None:
    provider = FakeProvider()
    ids = {provider.charge("visa", 950, keys[0]) for _ in range(2)}
    for number in (1, count):
        provider.refund(f"charge-{number}", keys[1])
        provider.mail("hello", keys[2])
    assert len(ids) == len(provider.charges) == len(provider.refunds) == len(provider.mails) == count


def test_refused_calls_have_no_effect() -> None:
    provider = FakeProvider()
    assert provider.charge("declined", 950, "k") is None
    with pytest.raises(ValueError, match="was used for"):
        provider.charge("visa", 950, "k")
    with pytest.raises(ValueError, match="no charge"):
        provider.refund("charge-1")
    assert repr(provider) == repr(FakeProvider())
    provider.reset()
    assert provider.charge("visa", 950, "k") == "charge-1"


@pytest.mark.parametrize("keys", ["ab", [None, None]])
def test_second_refund_is_refused(keys: Any) -> None:
    provider = FakeProvider()
    provider.charge("visa", 950)
    provider.refund("charge-1", keys[0])
    with pytest.raises(ValueError, match="already refunded"):
        provider.refund("charge-1", keys[1])


@pytest.mark.parametrize(("cents", "key"), [(0, "k"), (-1, "k"), (9.5, "k"), (None, "k"), (1, ""), (1, 7)])
def test_invalid_amounts_and_keys_are_refused(cents: Any, key: Any) -> None:
    with pytest.raises(ValueError, match="must be"):
        FakeProvider().charge("visa", cents, key)


def test_provider_needs_only_standard_library() -> None:
    subprocess.run([sys.executable, "-S", "-c", "from raftcoord.testing import FakeProvider"], cwd=ROOT, check=True)
