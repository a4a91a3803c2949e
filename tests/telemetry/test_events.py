"""Observers get every event, and do not disturb what they observe."""

import logging
from collections import Counter
from typing import Any

import pytest

from raftcoord import limits
from raftcoord.telemetry.events import Acknowledged, Asking, Observers
from raftcoord.types import TxId

ASKING = Asking(TxId.new(), "bank")


class Clock:
    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now


def test_observer_of_syncs_does_not_enable_the_other_consensus_events() -> None:
    observers = Observers(Clock())
    observers.attach(lambda event: None, consensus=False)
    assert not observers.syncs_wanted
    observers.attach(lambda event: None, consensus=False, syncs=True)
    assert observers.syncs_wanted
    assert not observers.wanted


def test_observer_receives_events_until_detached() -> None:
    observers, seen = Observers(Clock()), Counter[type]()

    def count(event: Any) -> None:
        seen[type(event)] += 1

    assert not observers.wanted
    observers.attach(count)
    assert observers.wanted
    for event in (ASKING, ASKING, Acknowledged(ASKING.txid, "bank")):
        observers.emit(event)
    observers.detach(count)
    observers.emit(ASKING)
    assert not observers.wanted
    assert seen == {Asking: 2, Acknowledged: 1}


def test_observer_error_is_logged_once_and_isolated(caplog: pytest.LogCaptureFixture) -> None:
    observers, seen = Observers(Clock()), []

    def broken(event: Any) -> None:
        raise ValueError(event)

    observers.attach(broken)
    observers.attach(seen.append)
    with caplog.at_level(logging.WARNING):
        for _ in range(3):
            observers.emit(ASKING)
    assert seen == [ASKING] * 3
    assert len(caplog.records) == 1
    assert "failed on Asking" in caplog.text


@pytest.mark.parametrize("took_ms", [limits.OBSERVER_SLOW_MS - 1, limits.OBSERVER_SLOW_MS])
def test_slow_observer_is_skipped_temporarily(took_ms: int, caplog: pytest.LogCaptureFixture) -> None:
    clock = Clock()
    observers, slow, quick = Observers(clock), [], []

    def dawdle(event: Any) -> None:
        slow.append(event)
        clock.now += took_ms / 1000

    observers.attach(dawdle)
    observers.attach(quick.append)
    is_slow = took_ms >= limits.OBSERVER_SLOW_MS
    with caplog.at_level(logging.WARNING):
        for _ in range(3):
            observers.emit(ASKING)
        assert len(slow) == (1 if is_slow else 3)
        clock.now += took_ms / 1000 * limits.OBSERVER_REST
        observers.emit(ASKING)
    assert len(slow) == (2 if is_slow else 4)
    assert len(quick) == 4
    assert len(caplog.records) == is_slow


def test_observer_base_exception_propagates() -> None:
    observers = Observers(Clock())

    def interrupted(event: Any) -> None:
        raise KeyboardInterrupt

    observers.attach(interrupted)
    with pytest.raises(KeyboardInterrupt):
        observers.emit(ASKING)


def test_observer_allowed_to_block_is_never_skipped() -> None:
    clock = Clock()
    observers, seen = Observers(clock), []

    def hold(event: Any) -> None:
        seen.append(event)
        clock.now += 60

    observers.attach(hold, holds=True)
    for _ in range(3):
        observers.emit(ASKING)
    assert len(seen) == 3
