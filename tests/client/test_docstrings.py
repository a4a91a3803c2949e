"""The important methods of both clients have an example in their docstrings."""

from __future__ import annotations

import inspect

import pytest

from raftcoord import AsyncClient, Client


def about(client: type, name: str) -> str:
    return inspect.getdoc(inspect.getattr_static(client, name)) or ""


@pytest.mark.parametrize("name", ["submit", "saga", "submit_many", "watch", "transaction", "snapshot", "run", "lock"])
def test_the_methods_that_programs_use_have_an_example(name: str) -> None:
    for client in (AsyncClient, Client):
        assert "\n    " in about(client, name)
        assert ("await" in about(client, name) or "async" in about(client, name)) is (client is AsyncClient)
