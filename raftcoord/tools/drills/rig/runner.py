"""Runs a coroutine on a drill cluster and cleans up afterwards.

All processes are stopped, whether the coroutine returns, raises, or is interrupted by SIGINT, SIGTERM or SIGHUP. The
directory is removed unless it is needed for debugging.
"""

import asyncio
import contextlib
import shutil
import signal
import tempfile
import threading
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any, Final

from raftcoord._internal.concurrency import loops, signals
from raftcoord.tools.drills.rig.cluster import ClusterPlan, DrillCluster

_TERMINATION_SIGNALS: Final = (signal.SIGTERM, signal.SIGHUP)


def run_on_cluster[T](
    plan: ClusterPlan,
    work: Callable[[DrillCluster], Coroutine[Any, Any, T]],
    keep: Callable[[T], bool] = lambda result: False,
    *,
    fast: bool = False,
) -> T:
    """Start the cluster described by ``plan``, run ``work`` on it, and return the result.

    Termination signals raise KeyboardInterrupt. The cluster's directory is kept if ``keep(result)`` is true. It is also
    kept after any error except KeyboardInterrupt, and a note on the error gives its path. See ``run_interruptibly`` for
    ``fast``.
    """

    async def on_cluster() -> T:
        try:
            async with cluster.running():
                return await work(cluster)
        except BaseExceptionGroup as group:
            error: BaseException = group
            while isinstance(error, BaseExceptionGroup):
                error = error.exceptions[0]
            raise error from group

    with _working_directory() as directory:
        cluster = DrillCluster(directory, plan)
        try:
            result = run_interruptibly(on_cluster(), fast=fast)
        finally:
            # A second Ctrl-C must not leave processes behind.
            with signals.handle((signal.SIGINT, *_TERMINATION_SIGNALS), signal.SIG_IGN):
                cluster.shut_down()
    if not keep(result):
        shutil.rmtree(directory)
    return result


def run_interruptibly[T](work: Coroutine[Any, Any, T], *, fast: bool = False) -> T:
    """Run a coroutine like asyncio.run, but convert termination signals to KeyboardInterrupt.

    ``fast`` selects uvloop if it is installed. Do not use it when recording a client history: uvloop caches time() per
    iteration, in whole milliseconds, so responses would appear to arrive too early.
    """
    with asyncio.Runner(loop_factory=loops.get_uvloop_factory() if fast else None) as runner:
        return runner.run(_cancel_on_signal(work))


@contextlib.contextmanager
def catch_first_interrupt(notice: Callable[[], None]) -> Iterator[None]:
    """Call ``notice`` on the first Ctrl-C in the block, instead of raising KeyboardInterrupt.

    A second Ctrl-C is handled normally.
    """
    loop, before = asyncio.get_running_loop(), signal.getsignal(signal.SIGINT)

    def restore() -> None:
        if loop.remove_signal_handler(signal.SIGINT):
            signal.signal(signal.SIGINT, before)

    def interrupted() -> None:
        restore()
        notice()

    with contextlib.suppress(ValueError, RuntimeError):  # only the main thread can handle signals
        loop.add_signal_handler(signal.SIGINT, interrupted)
    try:
        yield
    finally:
        restore()


async def run_in_stoppable_thread[T](work: Callable[[threading.Event], T]) -> T:
    """Run ``work(stop_event)`` in a thread.

    On cancellation, set the event and wait for the thread, because it may own subprocesses.
    """
    stop = threading.Event()
    working = asyncio.ensure_future(asyncio.to_thread(work, stop))
    try:
        await asyncio.wait((working,))  # not shield, which logs a later error
    except asyncio.CancelledError:
        stop.set()
        with contextlib.suppress(Exception):
            await working
        raise
    return working.result()


async def _cancel_on_signal[T](work: Coroutine[Any, Any, T]) -> T:
    task = asyncio.ensure_future(work)
    ended = False

    def end() -> None:
        nonlocal ended
        ended = True
        task.cancel()

    with contextlib.suppress(ValueError, RuntimeError):  # only the main thread can handle signals
        for number in _TERMINATION_SIGNALS:
            asyncio.get_running_loop().add_signal_handler(number, end)
    try:
        return await task
    except asyncio.CancelledError:
        if ended:
            raise KeyboardInterrupt from None
        raise


@contextlib.contextmanager
def _working_directory() -> Iterator[Path]:
    directory = Path(tempfile.mkdtemp(prefix="raftcoord-"))
    try:
        yield directory
    except KeyboardInterrupt as interrupt:
        shutil.rmtree(directory)
        interrupt.add_note("what was started is stopped, and its files are removed")
        raise
    except BaseException as error:
        error.add_note(f"the cluster's files and logs are kept in {directory}")
        raise
