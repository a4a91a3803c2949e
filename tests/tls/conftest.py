"""Coroutine tests, and an authority with credentials for every role."""

import asyncio

import pytest

from raftcoord.tls.authority import Authority
from raftcoord.tls.principals import Principal, Role
from tests.node.conftest import run_coroutine
from tests.tls.world import CLUSTER, Keys


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    return run_coroutine(pyfuncitem, asyncio.new_event_loop)


@pytest.fixture(scope="session")
def keys(tmp_path_factory: pytest.TempPathFactory) -> Keys:
    """The cluster "test" with the node n1 and one principal of each role."""
    directory = tmp_path_factory.mktemp("keys")
    authority = Authority.init(directory, CLUSTER)
    for role in Role:
        authority.issue(Principal(role, "n1" if role is Role.NODE else "a"))
    return Keys(directory, authority)
