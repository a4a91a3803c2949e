"""Runs the same steps in a TestCase and in a real transaction, and compares what the provider and the program see.

A scenario is a list of actions. "a1" calls the step a with the argument 1. A suffix makes the provider fail after its
effect ("!") or refuse ("?"). A nested list is a savepoint that is rolled back. The step s has ``strict_order``, and the
undos of f and of the strict step g fail. Only r has no lookup.
"""

import random
import unittest
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from django.db import transaction
from django.test import TestCase

import raftcoord
from raftcoord.django import atomic, task, tx
from raftcoord.django.testing import cluster

pytestmark = pytest.mark.django_db(transaction=True, databases="__all__")

SCENARIOS: dict[str, list[Any]] = {
    "rolled-back call is reused": [["a1"], "a1"],
    "other arguments undo it first": [["a1", "b1"], "a2"],
    "task does not prevent reuse": [["a1"], "task", "a1"],
    "later step prevents reuse": [["a1"], "b1", "a1"],
    "failed call is repeated with its key": ["a1!", "b1", "a1"],
    "second rolled-back call is not reused": [["a1", "a2"], "a2"],
    "refused call is not reused": ["a1?", "a1", "fail"],
    "refused repeat is undone": ["a1!", "a1?"],
    "failed call is repeated for its undo": ["r1!", "r2"],
    "repeat is rolled back": ["a1!", ["a1"], "a1"],
    "strict step is undone before any call": [["s1", "a1"], "b1"],
    "strict call waits for all undos": [["a1", "b1"], "s1"],
    "failed undo blocks a strict call": [["f1"], "s1", "a1"],
    "failed strict undo blocks any call": [["a1", "g1"], "a2"],
    "failed undo does not block other calls": [["f1"], "f2"],
    "failed strict undo blocks earlier undos": ["a1", "g1", "fail"],
}

events: list[tuple[str, ...]] = []
keys: dict[str, str] = {}
faults: list[str] = []


def define(name: str) -> raftcoord.Step[..., str]:
    @raftcoord.step(name=f"parity_{name}", strict_order=name in "sg")
    def step(key: str, argument: str) -> str:
        result = keys.setdefault(key, f"{name}{argument} #{len(keys)}")
        events.append(("call", result))
        if fault := faults and faults.pop():
            raise TimeoutError if fault == "!" else raftcoord.Refused("no")
        return result

    @step.undo
    def undo(key: str, result: str) -> None:
        events.append(("undo", result))
        if name in "fg":
            raise TimeoutError

    if name != "r":
        step.lookup(lambda key, argument: keys.get(key))
    return step


STEPS = {name: define(name) for name in "abrsfg"}


@task
def note(key: str) -> None: ...


def perform(actions: list[Any]) -> None:
    for action in actions:
        if isinstance(action, list):
            with suppress(KeyError), transaction.atomic():
                perform([*action, "fail"])
        elif action == "fail":
            raise KeyError
        elif action == "task":
            tx.after_commit(note)
        else:
            faults[:] = action[2:]
            try:
                events.append(("returned", tx.step(STEPS[action[0]], action[1])))
            except (TimeoutError, raftcoord.Refused, raftcoord.RaftcoordError) as error:
                events.append(("raised", type(error).__name__))
            faults.clear()


def play(actions: list[Any]) -> list[tuple[str, ...]]:
    events.clear()
    keys.clear()
    with suppress(KeyError), atomic("default", timeout=60):
        perform(actions)
    return events.copy()


def assert_same_events(actions: list[Any]) -> None:
    rehearsed = []
    case = type("Case", (TestCase,), {"databases": "__all__", "test": lambda _: rehearsed.extend(play(actions))})
    result = unittest.TestSuite([case("test")]).run(unittest.TestResult())
    assert not result.errors, result.errors[0][1]
    assert rehearsed == play(actions), actions


@pytest.fixture(autouse=True)
def _cluster() -> Iterator[None]:
    with cluster():
        yield


@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(name: str) -> None:
    assert_same_events(SCENARIOS[name])


def test_step_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcoord.limits.STEPS_MAX", 2)
    assert_same_events(["a1", "a1", "a1"])


def test_random_scenarios() -> None:
    """No undo fails here, because a real transaction would then leave earlier steps to a worker for a few seconds."""
    rng = random.Random(0)

    def actions(depth: int) -> list[Any]:
        calls = ["task", *(step + fault for step in ("a1", "a1", "a2", "b1", "s1") for fault in ("", "", "!", "?"))]
        return [
            actions(depth + 1) if depth < 2 and rng.random() < 0.3 else rng.choice(calls)
            for _ in range(rng.randint(1, 5 - depth))
        ]

    for _ in range(60):
        assert_same_events(actions(0) + rng.choice([[], ["fail"]]))
