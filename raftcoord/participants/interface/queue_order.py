"""The order in which a participant serves its waiting requests.

- Outcomes go first, so they do not fall behind, and a vote sees the commits that have arrived before it. They cannot
  starve the votes, because each follows a vote of this instance.
- Clients take turns with their prepares, one each. A batch job therefore delays another client by one prepare.
- The outcomes of inherited branches, which can be a long backlog, take turns like one more client.
- Among retries, outcomes take turns too.
- The requests of one txid keep their order.

Requests wait in the worker (participants/worker/), in a participant that runs one function at a time
(managed/participant.py), or for a thread (managed/dispatch.py). The nodes name each prepare's client with a tag
(api/messages/client_tags.py).
"""

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable
from typing import Final

from raftcoord import limits
from raftcoord.core.turns import interleave
from raftcoord.participants.interface import GetClient, Prepare, Request
from raftcoord.types import TxId

_BRANCHES_MAX: Final = 2 * limits.WORKER_QUEUE_MAX
"""The maximum number of branches in BranchClients. A record stays if another instance finishes the branch."""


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
