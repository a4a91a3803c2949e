"""An exhaustive model of one step: a transaction, its retry, two workers and two clean-ups, in every order.

It follows the four rules in raftcoord/steps/__init__.py, not the code. Each move is one statement or one call of the
provider. Any actor can crash between two moves, and clocks are left out: a worker may try at any time.
"""

from collections.abc import Callable, Iterator
from typing import NamedTuple

import pytest


class World(NamedTuple):
    """``claim``: "" if there is none, "held" in a running or prepared transaction, or committed as "kept" or "undo"."""

    intent: str = ""
    claim: str = ""
    commits: int = 0
    is_refunded: bool = False


Moves = Iterator[tuple[str, World]]
Actor = Callable[[str, World, str], Moves]
UNFINISHED = ("open", "undoing")


def end(world: World, *, may_commit: bool) -> Moves:
    yield "over", world._replace(claim="")
    if may_commit:
        yield "over", world._replace(claim="kept", commits=world.commits + 1)


def first_attempt(at: str, world: World, bug: str) -> Moves:
    if at == "start":
        yield "claimed", world._replace(claim="held")
    elif at == "claimed":
        yield "called", world._replace(intent="open")
    elif at == "called":
        yield from end(world, may_commit=True)


def retry(at: str, world: World, bug: str) -> Moves:
    if at == "start" and world.intent == "open":
        yield "read", world
    elif at == "read" and not world.claim:
        yield "claimed", world._replace(claim="held")
    elif at == "claimed":
        yield from end(world, may_commit=False)
        if world.intent == "open" or bug == "retry does not check the intent":
            yield "checked", world
    elif at == "checked":
        yield from end(world, may_commit=True)


def worker(at: str, world: World, bug: str) -> Moves:
    if at != "start":
        yield "start", world  # it crashes, or stops waiting for the claim
    if at == "start" and world.intent in UNFINISHED:
        yield "read" if world.intent == "open" else "claimed", world
    elif at == "read" and bug == "worker selects the claim" and world.claim != "kept":
        yield "claimed", world
    elif at == "read" and world.claim in ("", "undo"):
        yield "claimed", world._replace(claim="undo")
    elif at == "read" and world.claim == "kept":
        yield "saw commit", world
    elif at == "saw commit" and world.intent == "open":
        yield "start", world._replace(intent="committed")
    elif at == "claimed" and (world.intent in UNFINISHED or bug == "worker does not check the intent"):
        yield "leased", world._replace(intent="undoing")
    elif at == "leased":
        yield "refunded", world._replace(is_refunded=True)
    elif at == "refunded":
        yield "start", world._replace(intent="undone")


def clean_up(at: str, world: World, bug: str) -> Moves:
    if at != "start":
        yield "start", world
    if at == "start" and world.claim in ("kept", "undo"):
        yield "copied" if bug == "clean-up deletes the claim first" else world.claim, world
    elif at in ("kept", "undo"):
        meaning = "committed" if at == "kept" else "undoing"
        yield "copied", world._replace(intent=meaning if world.intent == "open" else world.intent)
    elif at == "copied" and world.claim != "held":
        yield "start", world._replace(claim="")


ACTORS: tuple[Actor, ...] = (first_attempt, retry, worker, worker, clean_up, clean_up)
State = tuple[tuple[str, ...], World]


def explore(bug: str = "") -> dict[State, set[State]]:
    """Every reachable state, with the states from which it is reached."""
    start: State = (("start",) * len(ACTORS), World())
    sources: dict[State, set[State]] = {start: set()}
    todo = [start]
    while todo:
        places, world = state = todo.pop()
        for number, actor in enumerate(ACTORS):
            for place, changed in actor(places[number], world, bug):
                following = ((*places[:number], place, *places[number + 1 :]), changed)
                if following not in sources:
                    todo.append(following)
                sources.setdefault(following, set()).add(state)
        if is_wrong(world):
            break
    return sources


def is_wrong(world: World) -> bool:
    """Whether one charge pays for two orders, or an order's charge is refunded."""
    return world.commits + world.is_refunded > 1


def test_charge_is_kept_or_refunded_and_never_both() -> None:
    sources = explore()
    assert not [world for _, world in sources if is_wrong(world)]
    endings = {World("committed", "", 1, False), World("undone", "", 0, True)}
    can_end = {state for state in sources if state[1] in endings}
    assert {world for _, world in can_end} == endings
    todo = list(can_end)
    while todo:
        new = sources[todo.pop()] - can_end
        can_end |= new
        todo += new
    assert can_end == sources.keys()


@pytest.mark.parametrize(
    "bug",
    [
        "retry does not check the intent",
        "worker selects the claim",
        "worker does not check the intent",
        "clean-up deletes the claim first",
    ],
)
def test_injected_bug_is_found(bug: str) -> None:
    assert any(is_wrong(world) for _, world in explore(bug))
