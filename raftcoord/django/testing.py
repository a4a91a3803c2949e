"""A test cluster and participant stubs for testing a Django project."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

from django import test
from django.db import connections

from raftcoord import testing
from raftcoord._internal import versions
from raftcoord.django import conf, runtime
from raftcoord.django.test_case_transactions import STUBS
from raftcoord.errors import ConfigError
lazy from raftcoord.testing.one_node import OneNodeCluster

__all__ = ["TransactionTestCase", "cluster", "stub"]

versions.require_names("Python", test.TransactionTestCase, "_callSetUp")


@contextmanager
def cluster() -> Iterator[OneNodeCluster]:
    """Run a test cluster for ``atomic`` to use. Tasks and failed undos run when you call ``settle()``.

    When the block ends, the cluster closes its connections and participants, so that Django can drop the databases.
    If the project's cluster URL is ``none``, no node starts.
    """
    options = conf.load()
    if not _is_test_database(options.home):
        raise ConfigError(
            f"{options.home!r} is not a test database, and a test cluster would delete its keys, steps and tasks. "
            'Nothing was changed. Set databases="__all__" on the test'
        )
    urls = {
        name: conf.build_database_url(alias) for alias, name in options.resources.items() if _is_test_database(alias)
    }
    with testing._run_cluster(urls, has_nodes=options.has_nodes) as made, runtime.use_async_to_sync():
        made.closes_participants = True
        made._awaiting = runtime.use_async_to_sync
        made.reset()
        with made.client(**runtime.home_options(options)) as client:
            try:
                with runtime.override_client(client):
                    yield made
            finally:
                made.reset()  # a prepared branch would block Django's flush


def _is_test_database(alias: str) -> bool:
    """Return whether ``alias`` points to a test database. Django creates one only if a test has requested it."""
    entry = connections[alias].settings_dict
    return runtime.is_testing() and bool(conf.is_replaced_by_tests(alias) or entry["NAME"] == entry["TEST"]["NAME"])


class TransactionTestCase(test.TransactionTestCase):  # type: ignore[misc]
    """Django's TransactionTestCase for all databases, with a test cluster in ``self.cluster``."""

    databases = "__all__"
    cluster: OneNodeCluster

    def _callSetUp(self) -> None:  # not setUp, which subclasses often override without calling it
        self.cluster = self.enterContext(cluster())
        super()._callSetUp()


@contextmanager
def stub(participant: str, function: Callable[[Any], Any]) -> Iterator[None]:
    """In a TestCase, make ``tx.call(participant, payload)`` return ``function(payload)``.

    Use it as a context manager or a decorator.
    """
    with mock.patch.dict(STUBS, {participant: function}):
        yield
