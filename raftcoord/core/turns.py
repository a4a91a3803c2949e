"""A queue in which clients take turns, so that one with many items does not delay the others."""

from collections import OrderedDict, deque
from collections.abc import Hashable, Iterable, Iterator


def interleave[T](queues: Iterable[Iterable[T]]) -> list[T]:
    """Return the first item of each queue, then the second of each, and so on."""
    ordered: list[T] = []
    iterators = deque(map(iter, queues))
    while len(iterators) > 1:
        items = iterators.popleft()
        for item in items:
            ordered.append(item)
            iterators.append(items)
            break
    if iterators:
        ordered += iterators[0]
    return ordered


class Turns[T]:
    """Returns one item of each client in turn. A client that had no items joins at the end of the round.

    Urgent items come before all others, in the order of their arrival.
    """

    def __init__(self) -> None:
        self._urgent: deque[T] = deque()
        self._by_client: OrderedDict[Hashable, deque[T]] = OrderedDict()
        """The other items of each client that has any. The first client is next."""
        self.count = 0
        """The number of items."""

    def __iter__(self) -> Iterator[T]:
        """Iterate over the items in the order in which ``pop`` would return them."""
        return iter([*self._urgent, *interleave(self._by_client.values())])

    def add(self, client: Hashable, item: T, *, is_urgent: bool = False) -> None:
        if is_urgent:
            self._urgent.append(item)
        elif client in self._by_client:
            self._by_client[client].append(item)
        else:
            self._by_client[client] = deque([item])
        self.count += 1

    def pop(self) -> T:
        """Remove and return the next item. The queue must not be empty."""
        self.count -= 1
        if self._urgent:
            return self._urgent.popleft()
        client, items = self._by_client.popitem(last=False)
        item = items.popleft()
        if items:
            self._by_client[client] = items
        return item
