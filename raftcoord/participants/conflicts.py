"""Retries a function that has caught a conflict which the same code would not have met without raftcoord."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from raftcoord.databases.failures import transient_cause
from raftcoord.databases.session import DriverSession
from raftcoord.errors import AbortCause


@contextmanager
def raise_caught_conflict(session: DriverSession) -> Iterator[None]:
    """Raise the lock timeout of one of the block's statements, even if the block has caught or replaced it."""
    errors: list[Exception] = []
    session.on_error = errors.append
    try:
        yield
    finally:
        session.on_error = None
        for error in errors:
            if transient_cause(error) is AbortCause.LOCKED:
                raise error
