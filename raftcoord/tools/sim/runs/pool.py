"""Runs many seeds on all cores.

Each worker is a separate process. It gets a few seeds at a time and returns each result as JSON through a pipe.

Every seed gets exactly one result. If a seed kills its worker or takes too long, its result says so, and another worker
runs the remaining seeds. When the caller stops the iteration, also with Ctrl-C, all workers end before the generator
does. If the parent process dies, a worker ends after its current seed. A result never depends on the worker, or on the
seeds that it ran before.
"""

import json
import multiprocessing
import os
import signal
import sys
import time
import warnings
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from multiprocessing import connection, resource_tracker
from pathlib import Path
from types import FrameType
from typing import Any, Final, NamedTuple

from raftcoord.errors import ConfigError, RaftcoordError

SEED_S_MAX: Final = 120.0
"""Time limit for one seed (s), excluding time spent waiting for a CPU.

Most seeds take far less than a second.
"""

WORKERS_MAX: Final = 256
_START_S_MAX: Final = 300.0
"""Time limit for a worker's startup or shutdown (s). Both are slow on a busy machine."""
_CHUNK_MAX: Final = 8
_POLL_INTERVAL_S: Final = 0.25
_GRACE_S: Final = 3.0
"""Grace period for a terminated worker to remove its files (s)."""


class SeedJob(NamedTuple):
    """A job that worker processes run once for each seed.

    The job must be picklable, and the results of ``run`` must be JSON-serialisable. ``around`` returns a context
    manager, which each worker enters once. ``around`` may raise ConfigError. Any other exception is reported as
    "<blamed> failed", so ``blamed`` names the responsible component.
    """

    run: Callable[[int], Any]
    blamed: str
    around: Callable[[], AbstractContextManager[Any]] = nullcontext


class JobResult(NamedTuple):
    """The result of one seed. ``failure`` explains a missing result, and is "" otherwise."""

    seed: int
    result: Any
    failure: str = ""


def run_seeds(
    job: SeedJob, seeds: Sequence[int], *, workers: int | None = None, seed_s_max: float = SEED_S_MAX
) -> Iterator[JobResult]:
    """Run every seed and yield each result as it arrives.

    ``workers`` is the number of processes (default: one per core). ``seed_s_max`` is the time limit per seed (s),
    excluding time spent waiting for a CPU. Raises ConfigError before the first run if the job is invalid.
    """
    wanted = min(os.process_cpu_count() or 1, WORKERS_MAX) if workers is None else workers
    if not 1 <= wanted <= WORKERS_MAX:
        raise ConfigError(f"the number of workers must be from 1 to {WORKERS_MAX}, got {wanted}")
    return _Pool(job, seeds, wanted, seed_s_max).run()


class _Pool:
    def __init__(self, job: SeedJob, seeds: Sequence[int], workers: int, seed_s_max: float) -> None:
        self._job = job
        self._seeds = seeds
        self._next = 0
        self._chunk = max(1, min(_CHUNK_MAX, len(seeds) // (workers * 4)))
        self._wanted = min(workers, len(seeds))
        self._requeued: deque[int] = deque()
        """Seeds to reassign because their worker died."""
        self._seed_s_max = seed_s_max
        self._workers: list[SeedWorker] = []

    def run(self) -> Iterator[JobResult]:
        """Start the workers and yield their results, replacing any worker that dies or hangs."""
        try:
            for _ in range(self._wanted):
                self._spawn_worker()
            while self._workers:
                heard = connection.wait([worker.conn for worker in self._workers], _POLL_INTERVAL_S)
                for worker in list(self._workers):
                    if worker.conn in heard:
                        yield from self._receive_from(worker)
                        continue
                    patience_s = self._seed_s_max if worker.ready and worker.todo else _START_S_MAX
                    if worker.idle_s <= patience_s:
                        continue
                    if worker.dismissed:
                        worker.wait_for_exit()
                        self._workers.remove(worker)
                    else:
                        yield self._replace_worker(worker, f"took longer than {patience_s:g} s")
        finally:
            for worker in self._workers:
                worker.request_exit()
            for worker in self._workers:
                worker.wait_for_exit()

    def _spawn_worker(self) -> None:
        worker = SeedWorker(self._job)
        self._workers.append(worker)
        worker.start()

    def _receive_from(self, worker: SeedWorker) -> Iterator[JobResult]:
        try:
            message = json.loads(worker.conn.recv_bytes())
        except EOFError, OSError:
            code = worker.wait_for_exit()
            if worker.dismissed:  # normal exit: the worker has returned all its results
                self._workers.remove(worker)
            else:
                yield self._replace_worker(worker, f"ended its process with exit code {code}")
            return
        if "trouble" in message:
            raise ConfigError(message["trouble"])
        if "result" in message:
            yield JobResult(worker.todo.popleft(), message["result"])
        worker.ready = True
        worker.reset_idle_timer()
        if not worker.todo:
            worker.assign(self._next_chunk())

    def _next_chunk(self) -> list[int]:
        if self._requeued:
            return [self._requeued.popleft()]
        taken = self._seeds[self._next : self._next + self._chunk]
        self._next += len(taken)
        return list(taken)

    def _replace_worker(self, worker: SeedWorker, why: str) -> JobResult:
        """Replace a dead or hung worker, and return a failure for the seed that it was running."""
        worker.request_exit()
        worker.wait_for_exit()
        self._workers.remove(worker)
        if not worker.todo:
            raise RaftcoordError(f"a worker {why} while it was idle; see its error output for the reason")
        seed = worker.todo.popleft()
        self._requeued.extend(worker.todo)
        if self._requeued or self._next < len(self._seeds):
            self._spawn_worker()
        return JobResult(seed, None, why)


class SeedWorker:
    """A worker process, as seen from its parent."""

    def __init__(self, job: SeedJob) -> None:
        context = multiprocessing.get_context("spawn")
        self.conn, self._theirs = context.Pipe()
        self.process = context.Process(target=_worker_main, args=(self._theirs, job), daemon=True)
        self.ready = False
        self.dismissed = False
        self.todo: deque[int] = deque()
        self.reset_idle_timer()

    def reset_idle_timer(self) -> None:
        """Restart the worker's inactivity timer."""
        self._since, self._queued_s = time.monotonic(), read_cpu_wait_s(self.process.pid)

    @property
    def idle_s(self) -> float:
        """Seconds since the worker's last message, excluding time spent waiting for a CPU."""
        return time.monotonic() - self._since - (read_cpu_wait_s(self.process.pid) - self._queued_s)

    def start(self) -> None:
        """Start the worker so that it ignores Ctrl-C, which its parent handles."""
        resource_tracker.ensure_running()  # start it first, because starting it unblocks SIGINT
        before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            self.process.start()
        finally:
            self._theirs.close()
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

    def assign(self, seeds: list[int]) -> None:
        """Send seeds to the worker. An empty list makes the worker exit."""
        self.todo.extend(seeds)
        self.dismissed = not seeds
        with suppress(OSError):  # the worker has died, which the pool detects on its next read
            self.conn.send_bytes(json.dumps(seeds).encode())

    def request_exit(self) -> None:
        """Send SIGTERM to the worker, unless Ctrl-C arrived before it was started."""
        if self.process.pid is not None:
            self.process.terminate()

    def wait_for_exit(self) -> int | None:
        """Wait for the worker to exit, killing it if necessary, and return its exit code."""
        if self.process.pid is not None:
            self.process.join(_GRACE_S)
            self.process.kill()
            self.process.join()
        self.conn.close()
        return self.process.exitcode


def read_cpu_wait_s(pid: int | None) -> float:
    """Return the total time that a process has waited for a CPU (s), or 0 where the system does not report it."""
    try:
        return int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9
    except OSError, IndexError:
        return 0.0


# -- in the worker -----------------------------------------------------------------------------------------------------


def _worker_main(conn: connection.Connection, job: SeedJob) -> None:
    signal.signal(signal.SIGTERM, _handle_sigterm)
    warnings.filterwarnings("ignore", "coroutine .* was never awaited")  # a killed process leaves such coroutines
    sys.unraisablehook = lambda _: None  # silence finalizer errors when the worker exits mid-simulation

    def send(what: str, value: Any) -> None:
        conn.send_bytes(json.dumps({what: value}).encode())

    try:
        with job.around():
            send("ready", True)
            while seeds := json.loads(conn.recv_bytes()):
                for seed in seeds:
                    send("result", job.run(seed))
    except ConfigError as error:
        send("trouble", str(error))
    except EOFError, BrokenPipeError:
        return  # the parent is gone
    except Exception as error:
        send("trouble", f"{job.blamed} failed: {type(error).__name__}: {error}")


def _handle_sigterm(number: int, frame: FrameType | None) -> None:
    sys.exit(1)  # not os._exit, because cleanup handlers must remove the simulation's files
