"""Django: ``atomic`` for two or more databases, instead of ``django.db.transaction.atomic``.

    from raftcoord.integrations.django import atomic

    with atomic(client, {"default": "billing", "orders_db": "orders"}):
        Account.objects.filter(name="alice").update(amount=F("amount") - 10)
        Order.objects.using("orders_db").create(customer="alice")

This form takes a client that the application manages. The app raftcoord.django creates the client from the settings.
"""

from __future__ import annotations

from raftcoord.django.block import atomic, in_thread
from raftcoord.django.rehearsal import Rehearsal

__all__ = ["Rehearsal", "atomic", "in_thread"]
