"""Tests of a Django project: a test cluster for its test databases, and stubs for participants."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

from django import test

from raftcoord import testing
from raftcoord.client.synchronous import Client
from raftcoord.django import conf, runtime
from raftcoord.errors import ConfigError
from raftcoord.integrations.django_rehearsal import STUBS
from raftcoord.testing.one_node import OneNodeCluster

__all__ = ["TransactionTestCase", "cluster", "stub"]


@contextmanager
def cluster() -> Iterator[OneNodeCluster]:
    """A test cluster that ``atomic`` uses inside the block. Undos that have failed and tasks wait for ``settle()``.

    At the end it closes its connections and the participants that it serves, so that Django can drop the databases.
    """
    if not runtime.is_testing():
        raise ConfigError("a test cluster deletes the stored keys, steps and tasks, so it only starts in a test")
    options = conf.load()
    with testing.cluster(options.urls()) as made, runtime.awaiting_like_django():
        made.closes_participants = True
        made.reset()
        with Client.from_config(made.config, name="test", **runtime.home_options(options)) as client:
            try:
                with runtime.using(client):
                    yield made
            finally:
                made.reset()  # a prepared branch would block Django's flush


class TransactionTestCase(test.TransactionTestCase):  # type: ignore[misc]
    """Django's TransactionTestCase for all databases, with a test cluster in ``self.cluster``."""

    databases = "__all__"
    cluster: OneNodeCluster

    def _callSetUp(self) -> None:  # not setUp, which subclasses often override without calling it
        self.cluster = self.enterContext(cluster())
        super()._callSetUp()


@contextmanager
def stub(participant: str, function: Callable[[Any], Any]) -> Iterator[None]:
    """In a TestCase, make ``tx.call(participant, payload)`` return ``function(payload)``. A block or a decorator."""
    with mock.patch.dict(STUBS, {participant: function}):
        yield
