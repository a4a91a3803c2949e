"""A queue in which clients take turns, so that one with many items does not delay the others."""

from collections import OrderedDict, deque
from collections.abc import Hashable, Iterator
from itertools import chain


class Turns[T]:
    """Returns one item of each client in turn. A client that had no items joins at the end of the round.

    Urgent items come before all others, in the order of their arrival.
    """

    def __init__(self) -> None:
        self._urgent: deque[T] = deque()
        self._by_client: OrderedDict[Hashable, deque[T]] = OrderedDict()
        """The other items of each client that has any. The first client is next."""
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[T]:
        """Yield the items in the order in which ``pop`` would return them."""
        yield from self._urgent
        clients = deque(map(iter, self._by_client.values()))
        while len(clients) > 1:
            items = clients.popleft()
            for item in items:
                yield item
                clients.append(items)
                break
        yield from chain(*clients)

    def add(self, client: Hashable, item: T, *, is_urgent: bool = False) -> None:
        if is_urgent:
            self._urgent.append(item)
        else:
            self._by_client.setdefault(client, deque()).append(item)
        self._count += 1

    def pop(self) -> T:
        """Remove and return the next item. The queue must not be empty."""
        self._count -= 1
        if self._urgent:
            return self._urgent.popleft()
        client, items = next(iter(self._by_client.items()))
        item = items.popleft()
        if items:
            self._by_client.move_to_end(client)
        else:
            del self._by_client[client]
        return item
