"""The requests that wait or run, and the batches in which the participant receives them."""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Executor
from functools import partial
from typing import Final

from raftcoord._internal.concurrency.user_code import call_in_new_loop
from raftcoord._internal.env import monotonic
from raftcoord.errors import Overloaded
from raftcoord.participants.interface import Participant, ParticipantFailed, Prepare, Reply, Request
from raftcoord.participants.interface.queue_order import SILENCE_S, BranchClients, HeldPrepares, sort_into_turns
from raftcoord.participants.worker.agenda import Agenda, loop_time
from raftcoord.participants.worker.instance import Instance
from raftcoord.participants.worker.links import IncomingRequest
from raftcoord.types import TxId

_log = logging.getLogger("raftcoord.participants")

_BATCH_MAX: Final = 512
"""Maximum number of requests per batch. It bounds the latency that batching adds."""

_RUN_DELAY_S_MAX: Final = 1.0


class RequestQueue:
    """Holds each request from its arrival until the participant's reply."""

    def __init__(self, instance: Instance, agenda: Agenda, size_max: int) -> None:
        self._instance = instance
        self._agenda = agenda
        self._size_max = size_max
        self._waiting: deque[IncomingRequest] = deque()
        self._running: dict[int, IncomingRequest] = {}  # keyed by id(request), which the value keeps alive
        self._held = HeldPrepares[IncomingRequest]()
        self._orders_own_queue = type(instance.participant)._set_client_lookup is not Participant._set_client_lookup
        self._limits_clients = False
        """Whether the participant has ever deferred a request in a queue where clients take no turns."""
        self._refused: tuple[type[Request], ...] = ()
        self._clients = BranchClients()
        self.get_client: Final = self._clients.get
        self.forget_client: Final = self._clients.drop

    def __len__(self) -> int:
        return len(self._waiting) + self._held.count + len(self._running)

    def list_running_prepares(self) -> set[TxId]:
        return {each.request.txid for each in self._running.values() if isinstance(each.request, Prepare)}

    def add(self, incoming: IncomingRequest) -> None:
        """Queue a node's request, or return it if its kind is refused. Raises Overloaded if the queue is full."""
        if isinstance(incoming.request, self._refused):
            incoming.return_to_node(self._instance.name)
            return
        count = len(self._waiting) + self._held.count + len(self._running)
        if count >= self._size_max:
            raise Overloaded(
                f"participant {self._instance.name} is at its limit of {count} queued or running requests; try again "
                "later"
            )
        if isinstance(incoming.request, Prepare):
            self._clients.add(incoming.request.txid, incoming.client)
            if incoming.client != self._held.last_client:
                self._held.record_client(incoming.client, loop_time())
        if not self._waiting:  # otherwise a batch is due, or the running one requests the next
            self._agenda.request("batch")
        self._waiting.append(incoming)

    def has_room(self) -> bool:
        """Return whether ``add_queried`` may be called."""
        return len(self._waiting) < self._size_max

    def add_queried(self, outcome: Request, *, is_forgotten: bool) -> None:
        """Queue a commit or abort that a node has returned for a query."""
        self._waiting.append(IncomingRequest(outcome, is_forgotten=is_forgotten))
        self._agenda.request("batch")

    def refuse(self, *kinds: type[Request]) -> None:
        """Return the waiting and all later requests of these kinds to their nodes, because the worker is stopping."""
        self._refused = kinds
        queued = [*self._held.release((), math.inf), *self._waiting]
        self._waiting = deque()
        for incoming in queued:
            if isinstance(incoming.request, kinds):
                incoming.return_to_node(self._instance.name)
            else:
                self._waiting.append(incoming)
        self._agenda.wake()

    def fail_prepares(self, error: ParticipantFailed, *, but: Collection[TxId]) -> None:
        """Answer the open prepares now. The participant still receives them, as it would a late duplicate."""
        self._waiting.extendleft(reversed(self._held.release((), math.inf)))
        for incoming in (*self._running.values(), *self._waiting):
            if isinstance(incoming.request, Prepare) and incoming.request.txid not in but:
                incoming.reply_from_participant(error)
                incoming.conn = None

    def take_running(self, request: Request) -> IncomingRequest | None:
        """Remove a request that the participant has answered. Return None if it was not running."""
        return self._running.pop(id(request), None)

    async def run_batch(self, executor: Executor, send: Callable[[Sequence[tuple[Request, Reply]]], None]) -> None:
        """Pass the next batch to the participant, and its replies to ``send``."""
        self._agenda.due.discard("batch")
        if self._limits_clients and self._held.is_needed(len(self), loop_time()):
            self._hold_excess_prepares()
        if len(self._waiting) > 1:
            self._sort()
        batch: list[Request] = []
        while self._waiting and len(batch) < _BATCH_MAX:
            incoming = self._waiting.popleft()
            is_closed = incoming.conn is not None and incoming.conn.closed
            if is_closed and isinstance(incoming.request, Prepare):  # that vote could not count
                incoming.return_to_node(self._instance.name)
            else:
                self._running[id(incoming.request)] = incoming
                batch.append(incoming.request)
        self._watch_oldest()
        loop = asyncio.get_running_loop()
        replies, unstarted, due_ms = await loop.run_in_executor(executor, self._run_in_thread, batch)
        for request in reversed(unstarted):
            self._waiting.appendleft(self._running.pop(id(request)))
        if unstarted and self._refused:
            self.refuse(*self._refused)
        send(replies)
        if self._running and not self._orders_own_queue:
            self._limits_clients = True
        has_voted = self._limits_clients and any(isinstance(request, Prepare) for request, _ in replies)
        if has_voted:
            self._held.record_answer(loop.time())
        if self._waiting or (self._held.count and (has_voted or not self._running)):
            self._agenda.request("batch")
        elif self._held.count:
            self._agenda.request_at("batch", loop.time() + SILENCE_S)
        if due_ms is not None:
            delay = min(max(due_ms - self._instance.env.wall_ms(), 0) / 1000, _RUN_DELAY_S_MAX)
            self._agenda.request_at("batch", loop.time() + delay)

    def _hold_excess_prepares(self) -> None:
        now = loop_time()
        now_ms = self._instance.env.wall_ms()
        outcomes = []
        for incoming in self._waiting:
            if isinstance(incoming.request, Prepare):
                self._held.add(incoming.client, incoming, now, (incoming.request.deadline_ms - now_ms) / 1000)
            else:
                outcomes.append(incoming)
        unanswered = [each.client for each in self._running.values() if isinstance(each.request, Prepare)]
        self._waiting = deque(self._held.release(unanswered, now) + outcomes)

    def _sort(self) -> None:
        by_id = {id(each.request): each for each in self._waiting}
        requests = sort_into_turns([each.request for each in self._waiting], self._clients.get)
        self._waiting = deque([by_id[id(request)] for request in requests])

    def _watch_oldest(self) -> None:
        if self._running and "hang" not in self._agenda.timers:
            oldest = next(iter(self._running.values())).request
            at = loop_time() + self._instance.bounds.hang_warning_s
            self._agenda.set_timer("hang", at, partial(self._warn_if_unfinished, oldest))

    def _warn_if_unfinished(self, request: Request) -> None:
        has_time_left = isinstance(request, Prepare) and self._instance.env.wall_ms() < request.deadline_ms
        if id(request) in self._running and not has_time_left:
            _log.warning(
                "participant %s has not finished the %s of transaction %s after more than %g s. It has a backlog, its "
                "database waits for a standby, or one of its functions is slow or hangs. If the database is healthy "
                "and this line keeps naming the same transaction, kill this process and start it again",
                self._instance.label,
                type(request).__name__.lower(),
                request.txid,
                self._instance.bounds.hang_warning_s,
            )
        self._watch_oldest()

    def _run_in_thread(
        self, batch: Sequence[Request]
    ) -> tuple[Sequence[tuple[Request, Reply]], Sequence[Request], int | None]:
        """Return the replies, the requests that the participant has not received, and the result of ``due_ms``."""
        participant = self._instance.participant
        run = participant.run
        if getattr(run, "__func__", None) is not Participant.run:
            return call_in_new_loop(run, batch), (), call_in_new_loop(participant.due_ms)
        # The default ``run`` gains nothing from a batch, and a client that arrives would have to wait for its end.
        replies: list[tuple[Request, Reply]] = []
        until = monotonic() + self._instance.bounds.batch_s
        for request in batch:
            replies += run([request])
            if monotonic() >= until:
                break
        return replies, batch[len(replies) :], call_in_new_loop(participant.due_ms)
