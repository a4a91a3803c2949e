"""Clients and mocks for services without a framework."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord import (
    Client,
)
from raftcoord.client.txn.joined import admission
from raftcoord.config import Config
from raftcoord.testing import receipt
from tests.databases.banks import Bank
from tests.support.until import until

Start = Callable[..., Client]


@pytest.fixture
def start(config: Config, pg: Bank, other: Bank, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    monkeypatch.setenv("RAFTCOORD_URL", f"raftcoord://{config.nodes[0].client}")
    monkeypatch.setattr(admission, "_FIRST_REPORT_TIMEOUT_S", 0)
    monkeypatch.setattr(admission, "_POLL_S", 0)
    with ExitStack() as stack:

        def start(name: str, bank: Bank, *, resolver: bool = False) -> Client:
            def reports() -> int:
                return sum(each["branch"] == name for each in made.admin.node_info()["reports"])

            made = stack.enter_context(Client.from_env(resources={name: bank.url}))
            if resolver:
                before = reports()
                stack.enter_context(Client.from_env(resources={name: bank.url}, resolver=True))
                until(lambda: reports() > before)
            return made

        yield start


def mock(state: str = "prepared", *, headers: dict[str, str]) -> Any:
    return SimpleNamespace(status_code=200, headers=receipt(headers, state))
