"""Branches prepare and commit concurrently if their drivers support it."""

from typing import Any

import pytest

from raftcoord.databases.protocols import CannotPrepare, ConnectionLost
from raftcoord.errors import Aborted
from raftcoord.types import Verdict
from tests.client.scripted_io import Course, Step


class Spoken(Course):
    """Records the statements in ``said``. ``failing`` maps branches to their prepare errors."""

    def __init__(
        self, names: str, overlap: str, freezing: str = "", failing: dict[str, Exception] | None = None
    ) -> None:
        self.said: list[str] = []
        self._failing = failing or {}
        super().__init__(names, overlap=overlap)
        self.said.clear()
        for session in self.sessions:
            session.freezes = session.branch in freezing

    def answer(self, step: Step) -> Any:
        match step:
            case Step("start", session, protocol):
                if protocol == "prepare":
                    assert all(branch.touched for branch in self.coordinator.enlistments.branches)
                self.said.append(f"start {protocol} {session.branch}")
            case Step("finish", session):
                self.said.append(f"finish {session.started} {session.branch}")
                if session.started == "prepare" and session.branch in self._failing:
                    session.started = ""
                    raise self._failing[session.branch]
            case Step("run", session, protocol) if (
                not self.said or self.said[-1] != f"finish {protocol} {session.branch}"
            ):
                self.said.append(f"{protocol} {session.branch}")
            case Step("decide", _, verdict):
                self.said.append(verdict.name)
        return super().answer(step)


def test_statements_are_sent_before_awaiting_responses() -> None:
    course = Spoken("ab", overlap="ab")
    course.drive(course.protocol.commit())
    assert course.said == [
        *("start prepare a", "start prepare b", "finish prepare a", "finish prepare b"),
        "COMMIT",
        *("start commit_prepared_here a", "start commit_prepared_here b"),
        *("finish commit_prepared_here a", "finish commit_prepared_here b"),
    ]


def test_sqlite_prepares_last_and_commits_first() -> None:
    course = Spoken("fab", overlap="a", freezing="f")
    course.drive(course.protocol.commit())
    assert course.said == [
        *("start prepare a", "prepare b", "finish prepare a", "prepare f"),
        "COMMIT",
        *("start commit_prepared_here a", "commit_prepared_here f", "commit_prepared_here b"),
        "finish commit_prepared_here a",
    ]


def test_single_branch_is_not_pipelined() -> None:
    course = Course("a", read=True, overlap="a")
    course.drive(course.protocol.commit())
    assert [step.kind for step in course.done] == ["run", "decide", "run", "restore", "complete_later"]


@pytest.mark.parametrize("error", [CannotPrepare("it cannot be"), ConnectionLost("it has gone")])
def test_pending_prepares_finish_before_rollback(error: Exception) -> None:
    course = Spoken("abcf", overlap="abc", freezing="f", failing={"b": error, "c": CannotPrepare("neither can this")})
    with pytest.raises(Aborted, match=str(error)) as raised:
        course.drive(course.protocol.commit())
    assert raised.value.branch == "b"
    rolled_back = [said for said in course.said if said.startswith("rollback")]
    assert rolled_back == [f"rollback {name}" for name in ("abcf" if isinstance(error, CannotPrepare) else "acf")]
    assert course.said[3:6] == ["finish prepare a", "finish prepare b", "finish prepare c"]
    assert "prepare f" not in course.said
    assert course.said[-1] == Verdict.ABORT.name
