"""The thread that runs a participant's methods, so that they cannot block the worker's event loop."""

import asyncio
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Executor
from concurrent.futures import thread as pool_module
from typing import Any, Final

type _Call = tuple[asyncio.Future[Any], Callable[..., Any], tuple[Any, ...]]

_started: Final[set[ParticipantThread]] = set()


class ParticipantThread(Executor):
    """Replaces ``ThreadPoolExecutor(1)`` in an event loop.

    ``submit`` returns an asyncio future, which ``run_in_executor`` passes on unchanged. That saves a second future and
    several locks in each hand-over.
    """

    def __init__(self, name: str) -> None:
        self._calls: queue.SimpleQueue[_Call | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name=name)
        self._is_stopped = False

    def submit(self, function: Callable[..., Any], /, *arguments: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        if self not in _started and not self._is_stopped:
            self._thread.start()
            _started.add(self)
        future = asyncio.get_running_loop().create_future()
        self._calls.put((future, function, arguments))
        if self._is_stopped:  # last, because the main thread can call ``shutdown`` at any time
            raise RuntimeError(f"the thread of {self._thread.name} has stopped")
        return future

    def shutdown(self, wait: bool = True) -> None:  # type: ignore[override]
        self._is_stopped = True
        self._calls.put(None)
        _started.discard(self)
        if wait and self._thread.is_alive():
            self._thread.join()

    def _run(self) -> None:
        while (call := self._calls.get()) is not None:
            _run_call(*call)


def _run_call(future: asyncio.Future[Any], function: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
    if future.cancelled():
        return
    resolve: Callable[[Any], None] = future.set_result
    try:
        outcome = function(*arguments)
    except BaseException as error:
        resolve, outcome = future.set_exception, error
    loop = future.get_loop()
    try:
        loop.call_soon_threadsafe(lambda: None if future.cancelled() else resolve(outcome))
    except RuntimeError:
        if not loop.is_closed():
            raise


def abandon_threads() -> None:
    """Keep the exit from waiting for the daemon threads of executors, such as all those of ``serve_in_thread``."""
    _started.difference_update([each for each in _started if each._thread.daemon])
    pooled: dict[threading.Thread, object] = vars(pool_module)["_threads_queues"]
    for thread in [each for each in list(pooled) if each.daemon]:
        del pooled[thread]


def _stop_threads() -> None:
    """At exit, end the threads of workers that were never stopped. As in an executor, a running method finishes."""
    for thread in list(_started):
        thread.shutdown()


threading._register_atexit(_stop_threads)  # type: ignore[attr-defined]
