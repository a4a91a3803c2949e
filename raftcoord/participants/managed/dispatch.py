"""Schedules a participant's requests on threads, so that a slow request does not delay the others.

- An idle thread takes the next request, and each reply is available as soon as its request completes.
- Commits and aborts go first, and clients take turns with their prepares (interface/queue_order.py).
- A branch's requests run one at a time, in order. A duplicate of a running commit or abort shares its reply.
- Retries of failed commits and aborts use at most half of the threads.
- While the threads have enough queued requests, a source that polls collects several replies at once.
"""

import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from typing import Final

from raftcoord.core.turns import Turns
from raftcoord.errors import RaftcoordError
from raftcoord.participants.interface import AlreadyCommitted, GetClient, NotPrepared, Prepare, Reply, Request
from raftcoord.types import TxId

Replies = list[tuple[Request, Reply]]

_FAILED_OUTCOMES_MAX: Final = 10_000
"""Maximum number of failed commits and aborts to track.

Without a limit, entries would accumulate for branches that another instance has finished.
"""


class FailedOutcomes:
    """The branches whose commit or abort has failed, and will be retried."""

    def __init__(self) -> None:
        self._txids: dict[TxId, None] = {}

    def __contains__(self, request: Request) -> bool:
        return not isinstance(request, Prepare) and request.txid in self._txids

    def record(self, request: Request, reply: Reply) -> None:
        """Record whether a commit or abort has failed. Prepare requests are ignored."""
        if isinstance(request, Prepare):
            return
        self._txids.pop(request.txid, None)
        if isinstance(reply, RaftcoordError) and not isinstance(reply, NotPrepared | AlreadyCommitted):
            self._txids[request.txid] = None
            if len(self._txids) > _FAILED_OUTCOMES_MAX:
                del self._txids[next(iter(self._txids))]


class RequestSource:
    """One cluster's pending requests and replies.

    A dispatcher thread calls ``serve(request)``, and then ``on_reply()``. ``serve`` returns ``[(request, reply)]``, or
    an empty list if the request will be submitted again.
    """

    def __init__(self, serve: Callable[[Request], Replies]) -> None:
        self.serve = serve
        self.on_reply: Callable[[], None] | None = None
        self.get_client: GetClient | None = None
        """None unless a worker serves the participant. The requests of any other caller keep their order."""
        self.branches: dict[TxId, deque[Request]] = {}
        """Each branch's request queue. Its head is running or waiting for a thread."""
        self.failed = FailedOutcomes()
        self.replies: Replies = []
        self.crash: BaseException | None = None
        self.is_polled = False
        """Whether ``collect`` must be called again soon, because ``on_reply`` may be left out until then."""


class Dispatcher:
    """Runs the requests of any number of sources in ``executor``, at most ``threads`` at a time. It is thread-safe."""

    def __init__(self, executor: Executor, threads: int) -> None:
        self._executor = executor
        self._free = threads
        self._free_for_retries = max(1, threads // 2)
        self._new: Turns[tuple[RequestSource, Request]] = Turns()
        self._retries: Turns[tuple[RequestSource, Request]] = Turns()
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._is_closed = False

    def submit(self, source: RequestSource, requests: Sequence[Request]) -> None:
        """Queue the requests, and start as many as the free threads allow."""
        with self._lock:
            for request in requests:
                waiting = source.branches.setdefault(request.txid, deque())
                waiting.append(request)
                if len(waiting) == 1:
                    self._enqueue(source, request)
            self._start_queued_requests()

    def collect(self, source: RequestSource, wait_s: float = 0.0, *, can_poll: bool = False) -> Replies:
        """Return the replies produced since the last call, waiting up to ``wait_s`` if there are none.

        Re-raises any exception that ``source.serve`` raised, such as SystemExit. A caller that passes ``can_poll`` must
        check ``source.is_polled`` afterwards.
        """
        with self._lock:
            if wait_s:
                self._changed.wait_for(lambda: source.replies or not source.branches, wait_s)
            if (crash := source.crash) is not None:
                source.crash = None
                raise crash
            replies, source.replies = source.replies, []
            source.is_polled = can_poll and bool(self._new.count and source.branches)
            return replies

    def wait(self, source: RequestSource) -> None:
        """Wait until all of ``source``'s requests have completed, or the dispatcher is closed."""
        with self._lock:
            self._changed.wait_for(lambda: not source.branches or self._is_closed)

    def drop_waiting(self, source: RequestSource) -> list[Request]:
        """Drop the requests of ``source`` that have not started, and return those whose branch has no earlier one."""
        with self._lock:
            dropped = self._drop_queued(source, lambda _: True)
            for txid, waiting in source.branches.items():
                source.branches[txid] = deque([waiting[0]])
        return dropped

    def drop_waiting_prepares(
        self, source: RequestSource, has_run: Callable[[Request], bool] = lambda _: False
    ) -> list[Request]:
        """Drop and return the prepares of ``source`` that have not started, and are their branch's only request.

        A prepare for which ``has_run`` returns true stays, because it may have taken effect.
        """

        def is_lone_new_prepare(request: Request) -> bool:
            return isinstance(request, Prepare) and not has_run(request) and len(source.branches[request.txid]) == 1

        with self._lock:
            return self._drop_queued(source, is_lone_new_prepare)

    def close(self, *, wait: bool) -> None:
        """Stop starting requests. If ``wait`` is true, block until the running requests have completed."""
        with self._lock:
            self._is_closed = True
            self._changed.notify_all()
        self._executor.shutdown(wait=wait, cancel_futures=True)

    def _enqueue(self, source: RequestSource, request: Request) -> None:
        queue = self._retries if request in source.failed else self._new
        if source.get_client is None:
            queue.add(source, (source, request))
        else:
            client = source.get_client(request.txid)
            is_urgent = queue is self._new and client is not None and not isinstance(request, Prepare)
            queue.add((source, client), (source, request), is_urgent=is_urgent)

    def _drop_queued(self, source: RequestSource, is_selected: Callable[[Request], bool]) -> list[Request]:
        """Drop and return the selected requests of ``source`` that wait for a thread, and forget their branches."""
        entries = [*self._new, *self._retries]
        self._new = Turns()
        self._retries = Turns()
        dropped = []
        for owner, request in entries:
            if owner is source and is_selected(request):
                del source.branches[request.txid]
                dropped.append(request)
            else:
                self._enqueue(owner, request)
        return dropped

    def _start_queued_requests(self) -> None:
        while self._free and not self._is_closed:
            is_retry = bool(self._retries.count and self._free_for_retries)
            if not is_retry and not self._new.count:
                return
            self._free -= 1
            self._free_for_retries -= is_retry
            self._executor.submit(self._run_request, *(self._retries if is_retry else self._new).pop(), is_retry)

    def _run_request(self, source: RequestSource, request: Request, is_retry: bool) -> None:
        replies: Replies = []
        try:
            replies = source.serve(request)
        except BaseException as error:
            source.crash = error
            raise
        finally:
            with self._lock:
                self._free += 1
                self._free_for_retries += is_retry
                self._complete_request(source, request, replies)
                self._start_queued_requests()
                self._changed.notify_all()
                # Each reply leads to another request, which must arrive before the queue is empty.
                can_wait = source.is_polled and len(source.replies) < self._new.count
                if source.on_reply is not None and not can_wait:
                    source.on_reply()  # under the lock, so that it is not called after ``wait`` has returned

    def _complete_request(self, source: RequestSource, request: Request, replies: Replies) -> None:
        waiting = source.branches[request.txid]
        waiting.popleft()
        for _, reply in replies:
            source.failed.record(request, reply)
            source.replies.append((request, reply))
            while waiting and not isinstance(request, Prepare) and type(waiting[0]) is type(request):
                source.replies.append((waiting.popleft(), reply))
        if waiting:
            self._enqueue(source, waiting[0])
        else:
            del source.branches[request.txid]
