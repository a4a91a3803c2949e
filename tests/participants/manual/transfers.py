"""Two banks on a test cluster. The receiving bank's second phase fails until it is repaired."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from raftcoord import TxId, testing
from raftcoord.databases import drivers
from raftcoord.databases.session import execute
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.serve import serve_in_thread
from tests.support.until import until


class Bank(DatabaseParticipant):
    """Adds a row for each confirm, so that a repeated one is visible."""

    schema = ("CREATE TABLE IF NOT EXISTS bookings (amount INTEGER)",)

    def __init__(self, name: str, url: str, is_broken: Callable[[], bool] = lambda: False) -> None:
        super().__init__(name, url)
        self.is_broken = is_broken

    def reserve(self, connection: Any, amount: int) -> None:
        pass

    def confirm(self, connection: Any, amount: int) -> None:
        if self.is_broken():
            raise KeyError("currency")
        connection.cursor().execute(f"INSERT INTO bookings VALUES ({amount})")

    def cancel(self, connection: Any, amount: int) -> None:
        pass


def query(url: str, sql: str) -> list[Any]:
    """Return the first column."""
    with closing(drivers.connect(url)) as session:
        return [row[0] for row in execute(session, sql, reads=True).rows]


class Transfers:
    def __init__(self, stack: ExitStack, directory: Path, url: str) -> None:
        self._stack = stack
        self._payer_url = f"sqlite:///{directory}/a.db"
        self._stops: dict[str, Callable[[], None]] = {}
        self.url = url or f"sqlite:///{directory}/b.db"
        self.is_broken = True
        self.cluster = stack.enter_context(testing.cluster())
        self.client = stack.enter_context(self.cluster.client())
        self.cluster.serve(lambda: Bank("bank-a", self._payer_url), "bank-a")

    def serve(self, name: str) -> None:
        """Serve the rows of bank-b as ``name``."""
        stop = serve_in_thread(lambda: Bank("bank-b", self.url, lambda: self.is_broken), name, self.cluster.config)
        self._stops[name] = self._stack.callback(stop)
        until(lambda: name in self.client.admin.node_info()["participants"])

    def stop(self, name: str) -> None:
        self._stops[name]()
        until(lambda: name not in self.client.admin.node_info()["participants"])

    def pay(self, name: str = "bank-b") -> TxId:
        outcome = self.client.submit({"bank-a": -10, name: 10}, timeout=60)
        assert outcome.committed
        return outcome.txid

    def audit(self) -> list[int]:
        """Wait until every commit is finished or damaged, and return the bookings of both banks."""
        until(lambda: query(self._payer_url, "SELECT amount FROM bookings"))
        until(lambda: not self.client.admin.transactions("open") or self.client.admin.damages().total)
        return [amount for url in (self._payer_url, self.url) for amount in query(url, "SELECT amount FROM bookings")]


@contextmanager
def transfers(directory: Path, url: str = "") -> Iterator[Transfers]:
    with ExitStack() as stack:
        yield Transfers(stack, directory, url)
