"""Ctrl-C never leaves a lock held."""

import gc
import itertools
import signal
import sys
import threading
from collections.abc import Callable
from typing import Any

import pytest

from raftcoord._internal.concurrency.signal_safe import Event


class Interrupted(Exception):
    """Raised by the signal handler, as KeyboardInterrupt is."""


def hold_briefly(lock: threading.Lock) -> int:
    with lock:
        return len(str(lock))


def hold_in_for_loop(lock: threading.Lock) -> None:
    with lock:
        for number in range(3):
            str(number)


def hold_in_while_loop(lock: threading.Lock) -> None:
    left = [1, 2, 3]
    with lock:
        while left:
            if left.pop() == 2:
                continue


def hold_until_finally(lock: threading.Lock) -> None:
    left = [1, 2, 3]
    held: list[bool] = []
    try:
        held.extend(map(lock.acquire, [True]))  # one C call, so that no handler runs in between
        while left:
            if left.pop() == 2:
                continue
    finally:
        if held:
            lock.release()


@pytest.mark.parametrize("hold", [hold_briefly, hold_in_for_loop, hold_in_while_loop, hold_until_finally])
def test_lock_is_released_after_any_interrupt(hold: Callable[[threading.Lock], object]) -> None:
    """The client relies on this property of the interpreter. In 3.15.0, ``continue`` breaks it."""
    lock = threading.Lock()

    def raised(*_: object) -> None:
        raise Interrupted

    before = signal.signal(signal.SIGALRM, raised)
    gc.disable()  # an interrupt in a finalizer or a collection's callback is ignored, and the loop would never end
    try:
        for moment in range(2_000):
            try:
                signal.setitimer(signal.ITIMER_REAL, 0.000_02 + moment % 100 * 0.000_000_5)
                while True:
                    hold(lock)
            except Interrupted:
                assert lock.acquire(blocking=False)
                lock.release()
    finally:
        gc.enable()
        signal.signal(signal.SIGALRM, before)


def test_event_wakes_its_waiter_after_an_interrupted_set() -> None:
    def interrupt(*_: object) -> Any:
        if next(points) == chosen:
            raise Interrupted
        return interrupt

    for chosen in range(40):  # noqa: B007
        event, points, tracer = Event(), itertools.count(), sys.gettrace()
        (waiter := threading.Thread(target=event.wait, daemon=True)).start()
        assert not event.wait(0.001)
        try:
            sys.settrace(interrupt)
            event.set()
        except Interrupted:
            pass
        finally:
            sys.settrace(tracer)
        threading.Thread(target=event.set, daemon=True).start()
        waiter.join(30)
        assert not waiter.is_alive()
