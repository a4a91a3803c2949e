"""The manual's saga runs its steps in order, and undoes them."""

import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import raftcoord.testing
from raftcoord import InDoubt, State
from raftcoord.client.synchronous import Client
from tests.support.pages import block, source


class Airline(ModuleType):
    """Sells one seat on each flight."""

    def __init__(self) -> None:
        super().__init__("airline")
        self.sold: dict[str, tuple[str, int]] = {}

    def book(self, flight: str, trip: int, key: str) -> str | None:
        if any(flight == sold for sold, _ in self.sold.values()):
            return None
        self.sold[key] = (flight, trip)
        return f"T-{trip}"

    def cancel(self, key: str) -> None:
        self.sold.pop(key, None)


def test_saga_example_commits_and_compensates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    airline = Airline()
    monkeypatch.setitem(sys.modules, "airline", airline)
    names: dict[str, Any] = {"__name__": "trip"}
    exec(compile(source("trip.py"), "trip.py", "exec"), names)
    program = compile(block("python book a trip"), "program.py", "exec")

    def trips() -> list[Any]:
        with closing(sqlite3.connect(tmp_path / "trips.db")) as database:
            return database.execute("SELECT number, guest FROM trips").fetchall()

    with raftcoord.testing.cluster() as cluster:
        cluster.serve(names["Trips"]("trips", f"sqlite:///{tmp_path}/trips.db"), "trips")
        cluster.serve(names["Flights"]("flights", f"sqlite:///{tmp_path}/flights.db"), "flights")
        monkeypatch.setenv("RAFTCOORD_CONFIG", str(cluster.config.path))
        exec(program, {})
        assert capsys.readouterr().out == "COMMITTED \n"
        assert (trips(), list(airline.sold.values())) == ([(1, "alice")], [("LH400", 1)])
        exec(program, {})
        assert capsys.readouterr().out == "ABORTED flight LH400 is full\n"
        with Client.from_config(cluster.config) as client:
            steps: Any = {
                "trips": {"guest": "alice"},
                "flights": {"flight": "LH400", "trip": raftcoord.result("trips.number")},
            }
            assert not client.saga(steps, wait="completed").committed
        assert trips() == [(1, "alice")]
        airline.sold.clear()
        with Client.from_config(cluster.config) as client:  # only the reply is lost
            cluster.fail_next("after-decision")
            with pytest.raises(InDoubt) as doubt:
                client.saga(steps)
            assert client.resolve(doubt.value.txid).state is State.COMMITTED
        assert [guest for _, guest in trips()] == ["alice", "alice"]
