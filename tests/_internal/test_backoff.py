"""Exponential backoff."""

from raftcoord._internal.backoff import backoff


def test_backoff_doubles_up_to_limit() -> None:
    assert [backoff(attempt, 20, 100) for attempt in range(5)] == [20, 40, 80, 100, 100]


def test_backoff_does_not_overflow_after_many_attempts() -> None:
    assert backoff(10**9, 0.001, 3600.0) == 3600.0


def test_backoff_limit_applies_to_first_delay() -> None:
    assert backoff(0, 500, 100) == 100
