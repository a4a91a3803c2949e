"""Read-only branches are detected, skip the prepare, and commit last."""

from typing import Any

import pytest

from raftcoord.client.txn.branches import READ_ONLY_CHECK_INTERVAL
from tests.client.scripted_io import Course, Step


class Connection:
    """A pooled connection that is reused across transactions."""


class Asked(Course):
    """A commit that records its statements, using the connections in ``pool``."""

    def __init__(
        self, names: str, pool: dict[str, Connection], reading: str = "", *, read: bool = False, in_two_phases: str = ""
    ) -> None:
        self.said: list[str] = []
        super().__init__(names, reading=reading, read=read, in_two_phases=in_two_phases, pool=pool)
        self.said.clear()
        self.drive(self.protocol.commit())

    def answer(self, step: Step) -> Any:
        if step.kind == "run":
            self.said.append(f"{step.what} {step.session.branch}")
        return super().answer(step)

    @property
    def questions(self) -> int:
        return sum(said.startswith("has_no_writes") for said in self.said)


def fresh() -> dict[str, Connection]:
    return {name: Connection() for name in "abc"}


def test_single_writer_with_reader_needs_no_decision() -> None:
    course = Asked("ab", fresh(), reading="a")
    assert course.said == ["has_no_writes a", "has_no_writes b", "commit_one_phase b", "commit_one_phase a"]
    assert course.coordinator.decision.outcome is None
    assert course.coordinator.decision.reveal_txid() is None


def test_reader_skips_prepare_and_commits_last() -> None:
    course = Asked("abc", fresh(), reading="a")
    assert course.said[3:] == [
        *("prepare b", "prepare c", "commit_prepared_here b", "commit_prepared_here c", "commit_one_phase a")
    ]


def test_reading_txid_forces_recorded_decision() -> None:
    for reading, said in (("a", ["prepare b", "commit_prepared_here b", "commit_one_phase a"]), ("ab", [])):
        course = Asked("ab", fresh(), reading=reading, read=True)
        assert course.said[2:] == (said or ["commit_one_phase a", "commit_one_phase b"])
        assert course.coordinator.decision.outcome is not None


@pytest.mark.parametrize(("names", "reading"), [("b", ""), ("ab", "a")])
def test_branch_always_prepares_if_one_phase_commit_is_unsafe(names: str, reading: str) -> None:
    course = Asked(names, fresh(), reading=reading, in_two_phases="b")
    assert [said for said in course.said if said.endswith(" b")][-2:] == ["prepare b", "commit_prepared_here b"]
    assert course.coordinator.decision.outcome is not None
    assert course.coordinator.decision.reveal_txid() == course.coordinator.decision.outcome.txid


def test_read_only_check_runs_only_periodically_if_all_branches_write() -> None:
    pool = fresh()
    assert [Asked("ab", pool).questions for _ in range(READ_ONLY_CHECK_INTERVAL + 1)] == [
        2,
        *[0] * (READ_ONLY_CHECK_INTERVAL - 1),
        2,
    ]
    pool = fresh()
    assert [Asked("ab", pool, reading="a").questions for _ in range(3)] == [2, 2, 2]
