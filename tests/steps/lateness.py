"""Makes a transaction pass its timeout without waiting."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from raftcoord.client.txn.step_calls import StepCalls


def leave(tx: Any, seconds: float) -> None:
    """Use up the time of the transaction, as a wait for a row does."""
    tx._coordinator._deadline -= tx._coordinator.left() - seconds


@contextmanager
def late_first_step() -> Iterator[None]:
    """The timeout passes during the next call of a provider."""
    send = StepCalls._send
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(StepCalls, "_send", lambda own, *args: (patch.undo(), leave(own, 0), send(own, *args))[-1])
        yield
