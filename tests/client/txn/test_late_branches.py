"""A transaction that is aborted because time ran out names the branch in whose prepare it did."""

from __future__ import annotations

from typing import Any

import pytest

from raftcoord.client.transport.runtime import run_now
from raftcoord.client.txn.coordinator import ClientCoordinator
from raftcoord.errors import Aborted
from tests.client.scripted_io import ScriptedIO, Session, Step

NAMES = ("ledger", "orders", "audit")


class Slow(ScriptedIO):
    """``seconds`` pass in the prepare of the branch ``slow``."""

    slow, seconds = "", 0.0

    def answer(self, step: Step) -> Any:
        match step:
            case Step("run", session, "prepare") | Step("finish", session) if session.branch == self.slow:
                self.now += self.seconds
        return super().answer(step)


def commit(*, slow: str, seconds: float, before: float = 0.0, overlap: bool = False) -> None:
    """A commit over NAMES with 10 s, of which ``before`` pass in the block, and ``seconds`` in the prepare
    of ``slow``.
    """
    io = Slow()
    io.slow, io.seconds = slow, seconds
    coordinator = ClientCoordinator(io, io.services, 10.0)
    for name in NAMES:
        run_now(coordinator.enlist(Session(name, overlaps=overlap)))
    io.now += before
    run_now(coordinator.commit())


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("slow", NAMES)
def test_the_branch_that_took_the_time_is_named_and_not_the_next(slow: str, overlap: bool) -> None:
    with pytest.raises(Aborted, match="the timeout of 10 s expired") as raised:
        commit(slow=slow, seconds=10.0, overlap=overlap)
    assert raised.value.branch == slow


def test_no_branch_is_named_for_what_the_block_has_spent() -> None:
    with pytest.raises(Aborted, match="the timeout of 10 s expired") as raised:
        commit(slow="", seconds=0.0, before=10.0)
    assert raised.value.branch is None
