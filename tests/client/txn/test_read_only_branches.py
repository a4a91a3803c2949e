"""Branches that have only read: who is asked, who is prepared, and when they end."""

from __future__ import annotations

from typing import Any

import pytest

from raftcoord.client.txn.branches import ASK_EVERY
from tests.client.scripted_io import Course, Step


class Connection:
    """Of a pool: it serves one transaction after the other."""


class Asked(Course):
    """What was said, in order. ``pool``: the connections."""

    def __init__(
        self, names: str, pool: dict[str, Connection], reading: str = "", *, read: bool = False, in_two_phases: str = ""
    ) -> None:
        self.said: list[str] = []
        super().__init__(names, reading=reading, read=read, in_two_phases=in_two_phases, pool=pool)
        self.said.clear()
        self.drive(self.coordinator.commit())

    def answer(self, step: Step) -> Any:
        if step.kind == "run":
            self.said.append(f"{step.what} {step.session.branch}")
        return super().answer(step)

    @property
    def questions(self) -> int:
        return sum(said.startswith("has_only_read") for said in self.said)


def fresh() -> dict[str, Connection]:
    return {name: Connection() for name in "abc"}


def test_reader_ends_after_the_only_writer_without_a_decision() -> None:
    course = Asked("ab", fresh(), reading="a")
    assert course.said == ["has_only_read a", "has_only_read b", "commit_one_phase b", "commit_one_phase a"]
    assert course.coordinator.outcome is None
    assert course.coordinator.txid is None


def test_reader_is_not_prepared_and_ends_after_the_writers_commit() -> None:
    course = Asked("abc", fresh(), reading="a")
    assert course.said[3:] == [
        *("prepare b", "prepare c", "commit_prepared_here b", "commit_prepared_here c", "commit_one_phase a")
    ]


def test_a_txid_that_was_read_is_decided_over_the_only_writer_or_over_none() -> None:
    for reading, said in (("a", ["prepare b", "commit_prepared_here b", "commit_one_phase a"]), ("ab", [])):
        course = Asked("ab", fresh(), reading=reading, read=True)
        assert course.said[2:] == (said or ["commit_one_phase a", "commit_one_phase b"])
        assert course.coordinator.outcome is not None


@pytest.mark.parametrize(("names", "reading"), [("b", ""), ("ab", "a")])
def test_a_database_that_can_lose_a_commit_in_one_phase_never_commits_alone(names: str, reading: str) -> None:
    course = Asked(names, fresh(), reading=reading, in_two_phases="b")
    assert [said for said in course.said if said.endswith(" b")][-2:] == ["prepare b", "commit_prepared_here b"]
    assert course.coordinator.outcome is not None
    assert course.coordinator.txid == course.coordinator.outcome.txid


def test_writers_are_checked_occasionally_and_readers_every_time() -> None:
    pool = fresh()
    assert [Asked("ab", pool).questions for _ in range(ASK_EVERY + 1)] == [2, *[0] * (ASK_EVERY - 1), 2]
    pool = fresh()
    assert [Asked("ab", pool, reading="a").questions for _ in range(3)] == [2, 2, 2]
