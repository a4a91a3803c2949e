"""Ctrl-C never leaves a lock held."""

import gc
import itertools
import signal
import sys
import threading
from typing import Any

from raftcoord._internal.concurrency.signal_safe import Event, call_with_lock


class Interrupted(Exception):
    """Raised by the signal handler, as KeyboardInterrupt is."""


def test_lock_is_released_after_any_interrupt() -> None:
    lock = threading.Lock()
    counted: list[int] = []

    def raised(*_: object) -> None:
        raise Interrupted

    def work() -> None:
        for number in range(3):
            counted.append(number)

    before = signal.signal(signal.SIGALRM, raised)
    gc.disable()  # an interrupt in a finalizer or a collection's callback is ignored, and the loop would never end
    try:
        for moment in range(2_000):
            try:
                signal.setitimer(signal.ITIMER_REAL, 0.000_02 + moment % 100 * 0.000_000_5)
                while True:
                    call_with_lock(lock, work)
                    counted.clear()
            except Interrupted:
                assert lock.acquire(blocking=False)
                lock.release()
    finally:
        gc.enable()
        signal.signal(signal.SIGALRM, before)


def test_call_with_lock_passes_result_or_error_to_caller() -> None:
    lock = threading.RLock()
    assert call_with_lock(lock, lambda: call_with_lock(lock, lambda: 7)) == 7
    try:
        call_with_lock(lock, lambda: 1 // 0)
    except ZeroDivisionError:
        assert lock.acquire(blocking=False)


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
