"""pytest fixtures, which are registered automatically when raftcoord is installed.

The cluster code is imported on first use, so the plugin does not slow down unrelated tests.
"""

from __future__ import annotations  # or pytest would load the cluster when it reads the signatures

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from typing import Any

import pytest

import raftcoord  # no lazy imports here, because pytest reads every name in a plugin
from raftcoord import testing
from raftcoord.errors import ConfigError, Unavailable

__all__ = [
    "raftcoord_client",
    "raftcoord_cluster",
    "raftcoord_django",
    "raftcoord_django_auto",
    "raftcoord_flask",
    "raftcoord_resources",
    "raftcoord_session_cluster",
]


@pytest.fixture(scope="session")
def raftcoord_resources() -> Mapping[str, str]:
    """Provide the test database URLs by resource name. Override this fixture in your conftest.py."""
    return {}


@pytest.fixture(scope="session")
def raftcoord_session_cluster(raftcoord_resources: Mapping[str, str]) -> Iterator[testing.OneNodeCluster]:
    """Provide the cluster that all tests share. Use it in session-scoped fixtures."""
    with testing.cluster(raftcoord_resources) as cluster:
        yield cluster


@pytest.fixture
def raftcoord_cluster(raftcoord_session_cluster: testing.OneNodeCluster) -> Iterator[testing.OneNodeCluster]:
    """Provide the shared cluster, and discard its scheduled failures, keys, steps and tasks after the test."""
    yield raftcoord_session_cluster
    with suppress(ConfigError, Unavailable):  # the test may have removed or stopped its databases
        raftcoord_session_cluster.reset()


@pytest.fixture
def raftcoord_client(raftcoord_cluster: testing.OneNodeCluster) -> Iterator[raftcoord.Client]:
    """Provide a Client for the test cluster, and close it after the test."""
    with raftcoord_cluster.client() as client:
        yield client


@pytest.fixture
def raftcoord_django(transactional_db: None) -> Iterator[testing.OneNodeCluster]:
    """Provide a cluster for Django's test databases, and make ``raftcoord.django.atomic`` use it.

    This fixture requires pytest-django.
    """
    from raftcoord.django.testing import cluster

    with cluster() as made:
        yield made


@pytest.fixture
def raftcoord_django_auto(request: pytest.FixtureRequest) -> None:
    """Provide ``raftcoord_django`` if the test commits to Django's default database. Other tests start no node.

    To apply it to a whole suite, add it to ``usefixtures`` in pytest's configuration.
    """
    mark = request.node.get_closest_marker("django_db")
    committing = {"transactional_db", "django_db_reset_sequences", "live_server"}
    if committing.intersection(request.fixturenames) or (mark and _commits(*mark.args, **mark.kwargs)):
        request.getfixturevalue("raftcoord_django")


def _commits(
    transaction: bool = False,
    reset_sequences: bool = False,
    databases: Collection[str] | None = None,
    *_: object,
    **__: object,
) -> bool:
    """Return whether a test commits to the default database, given the arguments of its ``django_db`` mark."""
    uses_default = databases is None or databases == "__all__" or "default" in databases
    return (transaction or reset_sequences) and uses_default


@pytest.fixture
def raftcoord_flask(app: Any) -> Iterator[testing.OneNodeCluster]:
    """Provide a cluster for the Flask application that your fixture ``app`` returns."""
    from raftcoord.flask.testing import cluster

    with cluster(app) as made:
        yield made
