"""The functions through which raftcoord calls the application's code."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from typing import Any

import pytest

from raftcoord._internal.user_code import await_result, call_blocking, check_signature, run_to_end
from raftcoord.errors import LocalProtocolError


def plain(number: int) -> int:
    return number + 1


async def asynchronous(number: int) -> int:
    await asyncio.sleep(0)
    return number + 1


async def without_await(number: int) -> Any:
    return asynchronous(number)


class Later:
    def __init__(self, number: int) -> None:
        self._number = number

    def __await__(self) -> Generator[Any, None, int]:
        return asynchronous(self._number).__await__()


def generator(number: int) -> Iterator[int]:
    yield number


async def async_generator(number: int) -> AsyncIterator[int]:
    yield number


AWAITABLE = [asynchronous, without_await, Later, lambda number: asynchronous(number), functools.partial(asynchronous)]


@pytest.mark.parametrize("function", [plain, *AWAITABLE])
def test_awaitable_results_are_awaited(function: Callable[[int], Any]) -> None:
    assert run_to_end(function, 1) == 2
    assert asyncio.run(await_result(function, 1)) == 2


@pytest.mark.parametrize("function", AWAITABLE)
def test_call_blocking_refuses_awaitable_results(function: Callable[[int], Any]) -> None:
    assert call_blocking(plain, 1, advice="") == 2
    with pytest.raises(LocalProtocolError, match=r"use AsyncClient$"):
        call_blocking(function, 1, advice="use AsyncClient")


@pytest.mark.parametrize("function", [generator, async_generator])
def test_generator_functions_are_refused(function: Callable[[int], Any]) -> None:
    for call in (
        lambda: run_to_end(function, 1),
        lambda: asyncio.run(await_result(function, 1)),
        lambda: call_blocking(function, 1, advice=""),
        lambda: check_signature(function, ["number"]),
    ):
        with pytest.raises(LocalProtocolError, match="yield"):
            call()


def test_an_ordinary_function_may_return_a_generator() -> None:
    assert list(call_blocking(lambda: (each for each in "ab"), advice="")) == ["a", "b"]


def test_check_signature_names_the_expected_parameters() -> None:
    check_signature(plain, ["amount"])
    check_signature(plain, [], ["number"])
    with pytest.raises(LocalProtocolError, match=r"plain with \(connection, payload\)"):
        check_signature(plain, ["connection", "payload"])
    with pytest.raises(LocalProtocolError, match="not a function"):
        check_signature(None, ["message"])
