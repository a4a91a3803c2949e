"""A middleware that replaces ATOMIC_REQUESTS: each request is one transaction over several databases.

    # shop/transactions.py
    requests = AtomicRequests(coordinator, {"default": "billing", "orders": "orders"})

    # settings.py, as the last one
    MIDDLEWARE = [..., "shop.transactions.requests"]

The transaction starts when Django has chosen the view, and is committed before the response is sent. An exception that
leaves the view rolls it back, even if another middleware turns it into a response. So does an error response after
set_rollback(True). The view can access the Transaction as ``request.raftcoord_transaction``.
"""

from __future__ import annotations

from raftcoord.django.middleware import AtomicRequests

__all__ = ["AtomicRequests"]
