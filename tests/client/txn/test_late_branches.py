"""A timeout during the prepare phase is attributed to the slow branch."""

from typing import Any

import pytest

from raftcoord.client.transport.runtime import run_now
from raftcoord.client.txn.commit import CommitProtocol
from raftcoord.client.txn.coordinator import ClientCoordinator
from raftcoord.errors import Aborted
from tests.client.scripted_io import ScriptedIO, Session, Step

NAMES = ("ledger", "orders", "audit")


class Slow(ScriptedIO):
    """Advances the clock by ``seconds`` while the branch ``slow`` prepares."""

    slow, seconds = "", 0.0

    def answer(self, step: Step) -> Any:
        match step:
            case Step("run", session, "prepare") | Step("finish", session) if session.branch == self.slow:
                self.now += self.seconds
        return super().answer(step)


def commit(*, slow: str, seconds: float, before: float = 0.0, overlap: bool = False) -> None:
    """Commit with a 10 s timeout, spending ``before`` in the block and ``seconds`` preparing ``slow``."""
    io = Slow()
    io.slow, io.seconds = slow, seconds
    coordinator = ClientCoordinator(io, io.services, 10.0)
    for name in NAMES:
        run_now(coordinator.enlistments.enlist(Session(name, overlaps=overlap)))
    io.now += before
    run_now(CommitProtocol(coordinator).commit())


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("slow", NAMES)
def test_timeout_names_slow_branch(slow: str, overlap: bool) -> None:
    with pytest.raises(Aborted, match="the timeout of 10 s expired") as raised:
        commit(slow=slow, seconds=10.0, overlap=overlap)
    assert raised.value.branch == slow


def test_timeout_before_prepare_names_no_branch() -> None:
    with pytest.raises(Aborted, match="the timeout of 10 s expired") as raised:
        commit(slow="", seconds=0.0, before=10.0)
    assert raised.value.branch is None
