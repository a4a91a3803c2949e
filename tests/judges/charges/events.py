"""The events that can happen to an order. Their sleeps are the lengths of outages."""

import time
from typing import Final

from tests.judges.charges.shop import Event, Shop

_ORPHANED_S: Final = 4.0
"""How long the payment lasts after its node is lost. Without a new coordinator, the participants abort by then."""
_DOWN_S: Final = 1.5
"""How long a participant is down. A node of 0.14 waits one second for it."""
_FROZEN_S: Final = 5.0


def _restart(shop: Shop, name: str) -> None:
    shop.processes[name].kill()
    shop.open_gate()
    time.sleep(_DOWN_S)
    shop.start(name)


def _kill_node(shop: Shop) -> None:
    coordinator = shop.find_coordinator()
    assert coordinator is not None
    coordinator.kill()
    time.sleep(_ORPHANED_S)


def _kill_two_nodes(shop: Shop) -> None:
    _kill_node(shop)
    if shop.find_coordinator():  # otherwise the order is lost already, and its result shows that
        _kill_node(shop)


def _freeze_node(shop: Shop) -> None:
    coordinator = shop.find_coordinator()
    assert coordinator is not None
    coordinator.pause()
    time.sleep(_ORPHANED_S)
    shop.open_gate()
    time.sleep(_FROZEN_S - _ORPHANED_S)
    coordinator.resume()


SLOW_PROVIDER: Final = Event("the provider takes 6 s", "1/1/0", payment=("slow",))
ONE_EXCEPTION: Final = Event("shipping raises once", "1/1/0", shipping=("raise", "work"))
FAILING_PROVIDER: Final = Event("the provider is busy, raises, then works", "3/1/0", payment=("busy", "raise", "work"))
BROKEN_SHIPPING: Final = Event("shipping always raises", "1/1/1", "unavailable", shipping=("raise",))
KILLED_PAYMENT: Final = Event(
    "the payment is killed", "2/1/0", payment=("wait",), disturb=lambda shop: _restart(shop, shop.call.payment)
)
KILLED_ADAPTER: Final = Event(
    "the payment's adapter is killed", "1/1/0", payment=("wait",), disturb=lambda shop: _restart(shop, "adapter")
)
"""Only an HTTP participant has an adapter."""
KILLED_SHIPPING: Final = Event(
    "shipping is killed before its turn", "1/1/0", payment=("wait",), disturb=lambda shop: _restart(shop, "shipping")
)
KILLED_NODE: Final = Event("the node is killed", "1/1/0", payment=("wait",), disturb=_kill_node)
FROZEN_NODE: Final = Event("the node is frozen for 5 s", "1/1/0", payment=("wait",), disturb=_freeze_node)
IMPATIENT_CALLER: Final = FROZEN_NODE._replace(name="the node is frozen, and requests time out in 2 s", http_timeout=2)
"""It is for an HTTP caller."""
TWO_KILLED_NODES: Final = Event(
    "no key, two payment instances, two nodes are killed",
    "1/1/0",
    payment=("wait",),
    disturb=_kill_two_nodes,
    has_key=False,
    payment_instances=2,
)
"""It needs five nodes. An HTTP caller sends a txid instead of the key."""

EVENTS: Final = (
    SLOW_PROVIDER,
    ONE_EXCEPTION,
    FAILING_PROVIDER,
    BROKEN_SHIPPING,
    KILLED_PAYMENT,
    KILLED_ADAPTER,
    KILLED_SHIPPING,
    KILLED_NODE,
    FROZEN_NODE,
    IMPATIENT_CALLER,
    TWO_KILLED_NODES,
)
