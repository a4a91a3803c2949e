"""A participant whose class is refused stops the program's start, even if a background thread creates it."""

import threading
from dataclasses import dataclass, make_dataclass
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Client
from raftcoord.config import Config
from raftcoord.errors import ConfigError, LocalProtocolError
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.serve import serve_in_thread

Unsupported = make_dataclass("Unsupported", [("when", complex)])


class Shop(DatabaseParticipant):
    def reserve(self, db: Any, order: Any) -> None: ...

    def confirm(self, db: Any, order: Any) -> None: ...

    def cancel(self, db: Any, order: Any) -> None: ...


@dataclass
class Order:
    line: Line


class EarlyShop(Shop):
    payload = Order  # Line is not defined yet


@dataclass
class Line:
    quantity: int


def test_unsupported_payload_is_refused_when_the_class_is_defined() -> None:
    type("Base", (DatabaseParticipant,), {"payload": Unsupported})  # an abstract class can have a placeholder
    with pytest.raises(LocalProtocolError, match=r"Unsupported\.when"):
        type("Refused", (Shop,), {"payload": Unsupported})


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("attributes", "words"),
    [
        ({"payload": make_dataclass("Order", [("line", "Misspelled")])}, "Misspelled"),
        ({"outcome_timeout": 0}, "outcome_timeout"),
        ({"confirm": lambda self: None}, "payload"),
    ],
)
def test_refused_class_is_raised(config: Config, tmp_path: Path, attributes: dict[str, Any], words: str) -> None:
    kind = type("Refused", (Shop,), attributes)
    with pytest.raises(LocalProtocolError, match=words):
        serve_in_thread(lambda: kind("refused", f"sqlite:///{tmp_path}/shop.db"), "refused", config)


@pytest.mark.cluster
def test_refused_url_is_raised(config: Config) -> None:
    with pytest.raises(ConfigError):
        serve_in_thread(lambda: Shop("refused", "oracle://shop"), "refused", config)


@pytest.mark.cluster
@pytest.mark.slow("it waits for a creation that hangs")
def test_unavailable_database_does_not_stop_the_start(config: Config, client: Client, tmp_path: Path) -> None:
    is_up = threading.Event()

    def create() -> Shop:
        assert is_up.wait(60)
        return EarlyShop("early", f"sqlite:///{tmp_path}/shop.db")

    stop = serve_in_thread(create, "early", config)
    try:
        is_up.set()
        assert client.submit({"early": {"line": {"quantity": 1}}}, attempts=20, wait="completed")
    finally:
        stop()
