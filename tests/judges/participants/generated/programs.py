"""A program is three lists of actions, and the requests that run them. A seed determines all of it."""

import random
from collections.abc import Iterator
from enum import StrEnum
from typing import NamedTuple

REQUESTS = 8


class Action(StrEnum):
    WRITE = "write"
    READ = "read"
    READ_ELSEWHERE = "read through a second connection"
    LEAVE_CURSOR = "leave a cursor unread"
    VIOLATION = "catch a violation"
    LOCK_TIMEOUT = "catch the error of NOWAIT"
    BLOCKED_WRITE = "write, unless raftcoord's lock timeout fires"
    DEADLOCK = "catch a deadlock"
    NESTED_DEADLOCK = "catch a deadlock outside a savepoint"
    COMMIT = "catch a refused commit"
    ROLLBACK = "catch a refused rollback"
    ENDING_ERROR = "catch an error that ends the transaction"
    VOTE_NO = "raise VoteNo"
    RAISE = "raise ValueError"


FAULTS = (
    Action.VIOLATION,
    Action.LOCK_TIMEOUT,
    Action.DEADLOCK,
    Action.NESTED_DEADLOCK,
    Action.COMMIT,
    Action.ROLLBACK,
    Action.ENDING_ERROR,
    Action.VOTE_NO,
    Action.RAISE,
)
"""These happen only in a function's first call for a request, so that a retried function can succeed."""

_WEIGHTS = {
    Action.WRITE: 8,
    Action.READ: 2,
    Action.READ_ELSEWHERE: 2,
    Action.BLOCKED_WRITE: 0.4,  # it waits for up to a second
    Action.COMMIT: 0.5,
    Action.ROLLBACK: 0.3,
}


class Savepoint(NamedTuple):
    actions: tuple[Action | Savepoint, ...]
    is_kept: bool
    is_block: bool = False
    """Whether it is written as ``with connection:``, where that is a savepoint."""


Function = tuple[Action | Savepoint, ...]


class Order(NamedTuple):
    """One request. ``commits`` is its decision after a yes vote."""

    has_faults: bool
    commits: bool


class Program(NamedTuple):
    seed: int
    functions: dict[str, Function]
    orders: tuple[Order, ...]
    returns_result: bool

    def describe(self) -> str:
        return "\n".join(f"  {name}: {_describe(function)}" for name, function in self.functions.items())


def generate(seed: int) -> Program:
    chance = random.Random(seed)
    functions = {name: _generate_function(chance, depth=0) for name in ("reserve", "confirm", "cancel")}
    orders = tuple(Order(chance.random() < 0.3, chance.random() < 0.6) for _ in range(REQUESTS))
    return Program(seed, functions, orders, returns_result=chance.random() < 0.5)


def _generate_function(chance: random.Random, depth: int) -> Function:
    actions: list[Action | Savepoint] = []
    for _ in range(chance.randint(1, 5 - 2 * depth)):
        if depth < 2 and chance.random() < 0.15:
            inner = _generate_function(chance, depth + 1)
            actions.append(Savepoint(inner, is_kept=chance.random() < 0.6, is_block=chance.random() < 0.5))
        else:
            actions += chance.choices(list(Action), [_WEIGHTS.get(each, 1) for each in Action])
    return tuple(actions)


def flatten(function: Function, *, only_kept: bool = False) -> Iterator[Action]:
    """Yield the actions in order. ``only_kept`` omits the savepoints that are rolled back."""
    for each in function:
        if not isinstance(each, Savepoint):
            yield each
        elif each.is_kept or not only_kept:
            yield from flatten(each.actions, only_kept=only_kept)


def count_writes(function: Function) -> int:
    """Return the number of rows that one successful call stores."""
    return sum(each in (Action.WRITE, Action.BLOCKED_WRITE) for each in flatten(function, only_kept=True))


def _describe(function: Function) -> str:
    parts = []
    for each in function:
        if isinstance(each, Savepoint):
            kind = "block" if each.is_block else "savepoint"
            parts.append(f"{kind}({_describe(each.actions)}; {'release' if each.is_kept else 'roll back'})")
        else:
            parts.append(each.value)
    return ", ".join(parts)
