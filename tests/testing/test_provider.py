"""The fake provider."""

from __future__ import annotations

import subprocess
import sys

import pytest

from raftcoord.testing import FakeProvider
from tests.support.paths import ROOT


@pytest.mark.parametrize(("keys", "count"), [("abc", 1), ([None] * 3, 2)])
def test_a_repeat_has_an_effect_only_without_a_key(keys: list[str | None], count: int) -> None:
    provider = FakeProvider()
    ids = {provider.charge("visa", 950, keys[0]) for _ in range(2)}
    for _ in range(2):
        provider.refund("charge-1", keys[1])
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


def test_it_needs_only_the_standard_library() -> None:
    subprocess.run([sys.executable, "-S", "-c", "from raftcoord.testing import FakeProvider"], cwd=ROOT, check=True)
