"""Many deadlines on one timer."""

import asyncio
from typing import Any

from raftcoord.node import timers as module
from raftcoord.node.timers import TimerQueue
from tests.support.until import async_until


async def test_timers_fire_by_deadline_then_creation_order() -> None:
    timers, rung = TimerQueue(), []
    now = timers.time()
    for name, when in [("c", 0.003), ("a", 0.001), ("b", 0.002), ("c2", 0.003)]:
        timers.call_at(now + when, lambda name=name: rung.append(name))
    await async_until(lambda: len(rung) == 4)
    assert rung == ["a", "b", "c", "c2"]
    assert len(timers) == 0


async def test_cancel_is_effective_and_idempotent() -> None:
    timers, rung = TimerQueue(), []
    first = timers.call_after(1, lambda: rung.append("first"))
    timers.call_after(2, lambda: rung.append("second"))
    timers.cancel(first)
    timers.cancel(first)
    timers.cancel(None)
    assert len(timers) == 1
    await async_until(lambda: rung)
    assert rung == ["second"]
    timers.cancel(first)
    assert len(timers) == 0


async def test_callback_can_set_and_cancel_timers() -> None:
    timers, rung = TimerQueue(), []
    at = timers.time()
    victim = None

    def ring() -> None:
        rung.append("first")
        timers.cancel(victim)
        timers.call_after(0, lambda: rung.append("next"))

    timers.call_at(at, ring)
    victim = timers.call_at(at, lambda: rung.append("victim"))
    timers.call_after(60_000, lambda: rung.append("far"))
    await async_until(lambda: len(rung) == 2)
    assert rung == ["first", "next"]
    assert len(timers) == 1


async def test_failing_callback_does_not_block_other_timers() -> None:
    seen: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: seen.append(context))
    timers, rung = TimerQueue(), []
    timers.call_after(0, lambda: 1 // 0)
    timers.call_after(0, lambda: rung.append("other"))
    await async_until(lambda: rung)
    assert [type(context["exception"]) for context in seen] == [ZeroDivisionError]


async def test_cancelled_timers_are_purged() -> None:
    timers = TimerQueue()
    made = [timers.call_after(60_000, lambda: None) for _ in range(4 * module._SWEEP_MIN)]
    for timer in made[1:]:
        timers.cancel(timer)
    assert len(timers) == 1
    assert len(timers._heap) <= 2 * module._SWEEP_MIN


async def test_no_timer_fires_after_close() -> None:
    timers, rung = TimerQueue(), []
    timers.call_after(0, lambda: rung.append("late"))
    timers.close()
    other = TimerQueue()
    other.call_after(1, lambda: rung.append("other"))
    await async_until(lambda: rung)
    assert rung == ["other"]
