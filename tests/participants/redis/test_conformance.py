"""RedisParticipant passes the conformance suite on Redis and Valkey."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from raftcoord.participants.conformance import ParticipantConformance
from tests.participants.redis.support import URL, Server, seats_in


class TestSeats(ParticipantConformance):
    importable = "tests.participants.redis.support:seats_in"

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
        return self.server.db.lrange(f"{participant._name}:sold", 0, -1)

    @contextmanager
    def outage(self, directory: Path) -> Iterator[None]:
        self.server.kill()
        try:
            yield
        finally:
            self.server.start()


@pytest.mark.nightly
class TestSeatsWithServerKills(TestSeats):
    def crash(self, participant: Any) -> None:
        self.server.kill()
        self.server.start()
