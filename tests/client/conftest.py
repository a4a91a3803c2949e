"""Fixtures that run each test with both Client and AsyncClient."""

import asyncio

import pytest

from tests.client.scripted_node import ClientOf, blocking_client_of
from tests.client.scripted_node import client_of as asynchronous_client_of
from tests.support.memory import MemoryLoop


@pytest.fixture(params=[asynchronous_client_of, blocking_client_of], ids=["asynchronous", "synchronous"])
def client_of(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> ClientOf:
    """Provide an awaitable client for scripted nodes. With ``asyncio.run``, AsyncClient gets a virtual clock."""
    made: ClientOf = request.param
    if made is asynchronous_client_of:
        monkeypatch.setattr(asyncio.events, "new_event_loop", MemoryLoop)
    return made
