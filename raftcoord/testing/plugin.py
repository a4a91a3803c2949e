"""Fixtures for pytest, which finds them automatically where raftcoord is installed.

    def test_an_order_in_doubt_is_asked_for(raftcoord_cluster): ...

The cluster is imported by the first test that uses it, so other test runs are not slowed down.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

import pytest

from raftcoord import testing
from raftcoord.errors import ConfigError, Unavailable

if TYPE_CHECKING:
    from raftcoord.client.synchronous import Client
    from raftcoord.testing.one_node import OneNodeCluster

__all__ = [
    "raftcoord_client",
    "raftcoord_cluster",
    "raftcoord_django",
    "raftcoord_resources",
    "raftcoord_session_cluster",
]


@pytest.fixture(scope="session")
def raftcoord_resources() -> Mapping[str, str]:
    """The URLs of the databases of your tests, by the names of their branches. Override it in your conftest.py."""
    return {}


@pytest.fixture(scope="session")
def raftcoord_session_cluster(raftcoord_resources: Mapping[str, str]) -> Iterator[OneNodeCluster]:
    """One cluster for all tests, for fixtures with the scope "session"."""
    with testing.cluster(raftcoord_resources) as cluster:
        yield cluster


@pytest.fixture
def raftcoord_cluster(raftcoord_session_cluster: OneNodeCluster) -> Iterator[OneNodeCluster]:
    """The same cluster for one test. After the test, its planned faults, keys, steps and tasks are dropped."""
    yield raftcoord_session_cluster
    with suppress(ConfigError, Unavailable):  # the test may have removed or stopped its databases
        raftcoord_session_cluster.reset()


@pytest.fixture
def raftcoord_client(raftcoord_cluster: OneNodeCluster) -> Iterator[Client]:
    """A synchronous client of the cluster, which is closed after the test."""
    with raftcoord_cluster.client() as client:
        yield client


@pytest.fixture
def raftcoord_django(transactional_db: None) -> Iterator[OneNodeCluster]:
    """With pytest-django: a cluster for the test databases, which ``raftcoord.django.atomic`` uses in this test."""
    from raftcoord.django.testing import cluster

    with cluster() as made:
        yield made
