"""Re-exports the Kafka, RabbitMQ and NATS adapters under their former import path."""

from raftcoord.outbox.targets.common import ANSWER_S
from raftcoord.outbox.targets.kafka import KafkaTopic
from raftcoord.outbox.targets.nats import NatsSubject
from raftcoord.outbox.targets.rabbitmq import RabbitMqExchange

__all__ = ["ANSWER_S", "KafkaTopic", "NatsSubject", "RabbitMqExchange"]
