"""A transactional outbox, which stores messages in a database transaction and sends them after the commit.

``put`` writes a message. ``raftcoord outbox run`` sends messages to Kafka, RabbitMQ, NATS, Redis and webhooks. For any
other target, use an ``OutboxRelay``. A consumer calls ``is_new`` to handle each message once.
"""

from raftcoord.outbox.inbox import is_new, is_new_async
from raftcoord.outbox.interface import Adapter, NotDelivered, TargetBusy
from raftcoord.outbox.messages import OutboxMessage, put, put_async
from raftcoord.outbox.relay import OutboxRelay

__all__ = [
    "Adapter",
    "NotDelivered",
    "OutboxMessage",
    "OutboxRelay",
    "TargetBusy",
    "is_new",
    "is_new_async",
    "put",
    "put_async",
]
