"""MongoParticipant passes the conformance suite."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from raftcoord.participants.conformance import ParticipantConformance
from tests.participants.mongodb.support import URL, Server, seats_in


class TestSeats(ParticipantConformance):
    importable = "tests.participants.mongodb.support:seats_in"

    @pytest.fixture(autouse=True)
    def _server(self, server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
        self.server = server
        monkeypatch.setenv(URL, server.url)

    def make(self, directory: Path) -> Any:
        return seats_in(directory)

    def good_payload(self, number: int) -> Any:
        return f"A{number}"

    def bad_payload(self) -> Any:
        return 7

    def observe(self, participant: Any) -> object:
        return sorted(each["seat"] for each in self.server.db.sales.find({"owner": participant._name}))

    def outage(self, directory: Path) -> Any:
        return self.server.failing("find", "update", errorCode=1)


@pytest.mark.nightly
class TestSeatsWithServerKills(TestSeats):
    def crash(self, participant: Any) -> None:
        self.server.restart()

    @contextmanager
    def outage(self, directory: Path) -> Iterator[None]:
        self.server.kill()
        try:
            yield
        finally:
            self.server.restart()
