"""Fixtures for the tests of the outbox."""

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from tests.outbox.brokers import Broker, Start


@pytest.fixture
def start(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Start]:
    """Provide a function that starts a broker, after passing it to ``prepare``. Brokers are killed after the test."""

    def started(kind: type[Broker], *arguments: object, has_topic: bool = True, prepare: Any = None) -> Broker:
        if missing := kind.missing():
            pytest.skip(f"NOT TESTED: {missing} is not installed")
        broker = kind(tmp_path_factory.mktemp("broker"), "orders")
        broker.arguments, broker.has_topic = tuple(map(str, arguments)), has_topic
        if prepare is not None:
            prepare(broker)
        stack.callback(broker.kill)
        broker.start()
        return broker

    with ExitStack() as stack:
        yield started
