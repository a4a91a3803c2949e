"""The order in which a participant serves its waiting requests.

- Outcomes go first, so they do not fall behind, and a vote sees the commits that have arrived before it. They cannot
  starve the votes, because each follows a vote of this instance.
- Clients take turns with their prepares, one each. A batch job therefore delays another client by one prepare.
- The outcomes of inherited branches, which can be a long backlog, take turns like one more client.
- Among retries, outcomes take turns too.
- The requests of one txid keep their order, except that an abort overtakes a held prepare (obligation 5).

Requests wait in the worker (participants/worker/), in a participant that runs one function at a time
(managed/participant.py), or for a thread (managed/dispatch.py). The nodes name each prepare's client with a tag
(api/messages/client_tags.py). A custom participant that defers its replies has a queue that raftcoord cannot order, so
the worker limits each client's part of it.
"""

import heapq
import itertools
import math
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterable
from typing import Final

from raftcoord import limits
from raftcoord.core.turns import interleave
from raftcoord.participants.interface import GetClient, Prepare, Request
from raftcoord.types import TxId

_BRANCHES_MAX: Final = 2 * limits.WORKER_QUEUE_MAX
"""The maximum number of branches in BranchClients. A record stays if another instance finishes the branch."""

_UNANSWERED_MAX: Final = 64
"""The number of one client's prepares that a participant can defer while it has other clients."""
_CLIENT_MEMORY_S: Final = 60.0
"""How long a client counts as present after its last prepare (s)."""
SILENCE_S: Final = 0.1
"""The time without any vote after which a participant receives further prepares of each client (s)."""


class BranchClients:
    """The client of each unfinished branch whose prepare this instance has received. Any thread can call ``get``."""

    def __init__(self) -> None:
        self._tags: OrderedDict[TxId, int] = OrderedDict()
        self.get: Final[Callable[[TxId], int | None]] = self._tags.get

    def add(self, txid: TxId, tag: int) -> None:
        """Record a branch's client. The oldest branch is forgotten at the limit."""
        self._tags.setdefault(txid, tag)
        if len(self._tags) > _BRANCHES_MAX:
            self._tags.popitem(last=False)

    def drop(self, txid: TxId) -> None:
        self._tags.pop(txid, None)


class HeldPrepares[T]:
    """The prepares that wait until their client has fewer than _UNANSWERED_MAX in the participant's own queue.

    The limit must not cause aborts, so it has three exceptions:

    - A lone client has none.
    - A silent participant receives more, because its prepares may wait for those that are held.
    - A prepare is held for at most half of its time, because the participant may work on any number at once.
    """

    def __init__(self) -> None:
        self._heaps: dict[int, list[tuple[float, int, T]]] = {}
        """Each client's prepares, each with the time at which it must be released and the number of its arrival."""
        self.count = 0
        self._numbers = itertools.count()
        self.last_client: int | None = None
        self._shared_until = -math.inf
        self._silent_since = -math.inf

    def record_client(self, client: int, now: float) -> None:
        """Record a new prepare whose client is not ``last_client``."""
        if self.last_client is not None:
            self._shared_until = now + _CLIENT_MEMORY_S
        self.last_client = client

    def record_answer(self, now: float) -> None:
        self._silent_since = now

    def is_needed(self, request_count: int, now: float) -> bool:
        """Return whether to ``add`` the new prepares, if the participant has or would get ``request_count``."""
        return bool(self._heaps) or (request_count > _UNANSWERED_MAX and now < self._shared_until)

    def add(self, client: int, prepare: T, now: float, left_s: float) -> None:
        if not self._heaps:
            self._silent_since = now
        heapq.heappush(self._heaps.setdefault(client, []), (now + left_s / 2, next(self._numbers), prepare))
        self.count += 1

    def release(self, unanswered: Iterable[int], now: float) -> list[T]:
        """Remove and return the prepares to pass on. ``unanswered`` has the client of each deferred prepare."""
        counts = Counter(unanswered)
        if not counts or now >= self._silent_since + SILENCE_S:
            counts.clear()
            self._silent_since = now
        limit = _UNANSWERED_MAX if now < self._shared_until else math.inf
        released: list[T] = []
        for client, heap in list(self._heaps.items()):
            while heap and (counts[client] < limit or heap[0][0] <= now):
                released.append(heapq.heappop(heap)[-1])
                counts[client] += 1
            if not heap:
                del self._heaps[client]
        self.count -= len(released)
        return released


def sort_into_turns(requests: Iterable[Request], get_client: GetClient, *, are_retries: bool = False) -> list[Request]:
    """Return the requests in the order in which to serve them.

    To continue the round after serving some, pass the rest of the result again, followed by the new requests.
    """
    urgent: list[Request] = []
    by_client: defaultdict[int | None, list[Request]] = defaultdict(list)
    clients: dict[TxId, int | None] = {}  # another thread can change what ``get_client`` returns
    preparing: set[TxId] = set()
    for request in requests:
        txid = request.txid
        if isinstance(request, Prepare):
            preparing.add(txid)
        client = clients.setdefault(txid, get_client(txid))
        if are_retries or client is None or txid in preparing:
            by_client[client].append(request)
        else:
            urgent.append(request)
    return urgent + interleave(by_client.values())
