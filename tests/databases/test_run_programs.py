"""The functions that run SQL protocols, synchronous and asynchronous."""

import asyncio
import ctypes
import weakref
from collections.abc import Callable
from typing import Any

import pytest

from raftcoord.databases import protocols
from raftcoord.databases.protocols import CannotPrepare, ConnectionLost, Result, SqlError, SqlProgram, Statement

Execute = Callable[[Statement], Result]
Run = Callable[[SqlProgram[Any], Execute], Any]

FOUND = Result([], None, 1)


def awaited(steps: SqlProgram[Any], execute: Execute) -> Any:
    async def execute_later(statement: Statement) -> Result:
        await asyncio.sleep(0)
        return execute(statement)

    return asyncio.run(protocols.run_async(steps, execute_later))


@pytest.fixture(params=[protocols.run, awaited], ids=["sync", "async"])
def run(request: pytest.FixtureRequest) -> Run:
    return request.param  # type: ignore[no-any-return]


def steps(seen: list[object]) -> SqlProgram[int]:
    """Run two statements. Return the rows that they touched, and 100 for a statement that failed."""
    total = 0
    try:
        for sql in ("first", "second"):
            try:
                total += (yield Statement(sql)).touched
            except (SqlError, ConnectionLost) as error:
                seen.append(error)
                total += 100
    except GeneratorExit:
        seen.append("closed")
        raise
    return total


def failing_executor(error: BaseException) -> Execute:
    def execute(statement: Statement) -> Result:
        if statement.sql == "first":
            raise error
        return FOUND

    return execute


def test_run_returns_protocol_result(run: Run) -> None:
    assert run(steps([]), lambda _: FOUND) == 2


def test_run_resumes_started_protocol() -> None:
    begun = steps([])
    first, executed = next(begun), list[str]()

    def execute(statement: Statement) -> Result:
        executed.append(statement.sql)
        return FOUND

    assert protocols.run(begun, execute, lambda: execute(first)) == 2
    assert executed == ["first", "second"]


@pytest.mark.parametrize("error", [SqlError("1", "no"), ConnectionLost("gone")], ids=repr)
def test_protocol_can_catch_database_error(run: Run, error: Exception) -> None:
    seen: list[object] = []
    assert run(steps(seen), failing_executor(error)) == 101
    assert seen == [error]


@pytest.mark.parametrize("error", [KeyboardInterrupt(), ValueError(), CannotPrepare("no")], ids=repr)
def test_other_errors_close_protocol_and_propagate(run: Run, error: BaseException) -> None:
    seen: list[object] = []
    with pytest.raises(type(error)):
        run(steps(seen), failing_executor(error))
    assert seen == ["closed"]


class WeakReferenceableResult:
    """A result that can be referred to weakly."""

    touched = 1


def test_ctrl_c_between_statements_closes_protocol() -> None:
    """Python checks for signals there, and not when a function returns."""
    press = ctypes.pythonapi.PyErr_SetInterrupt  # in C, so that Python does not check for signals at once
    press.argtypes = [ctypes.py_object]
    pressed: list[Any] = []
    seen: list[object] = []

    def execute(_: Statement) -> Any:
        answer = WeakReferenceableResult()
        if not pressed:
            pressed.append(weakref.ref(answer, press))  # called when the next answer replaces this one
        return answer

    with pytest.raises(KeyboardInterrupt):
        protocols.run(steps(seen), execute)
    assert seen in ([], ["closed"])


def test_stop_iteration_from_driver_does_not_count_as_success(run: Run) -> None:
    """A coroutine turns it into a RuntimeError."""
    seen: list[object] = []
    with pytest.raises((StopIteration, RuntimeError)):
        run(steps(seen), failing_executor(StopIteration(7)))
    assert seen == ["closed"]


def test_unhandled_sql_error_propagates(run: Run) -> None:
    def one() -> SqlProgram[None]:
        yield Statement("first")

    error = SqlError("1", "no")
    with pytest.raises(SqlError) as raised:
        run(one(), failing_executor(error))
    assert raised.value is error


def test_empty_protocol_returns_result(run: Run) -> None:
    def none() -> SqlProgram[int]:
        return 5
        yield

    assert run(none(), lambda _: FOUND) == 5
