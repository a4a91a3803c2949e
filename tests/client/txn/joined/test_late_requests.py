"""A late request does not prepare for a decided transaction, and a request that is on time sends no lookup."""

import math
from collections.abc import Callable
from contextlib import closing, suppress
from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord import Aborted, Client, Unavailable
from raftcoord._internal.env import wall_ms
from raftcoord.api import operations
from raftcoord.api.messages.tickets import TICKET_HEADER
from raftcoord.client.transport.cluster_requests import ClusterRequests
from raftcoord.client.transport.runtime import run_now
from raftcoord.client.txn import retry
from raftcoord.client.txn.joined import lateness
from raftcoord.client.txn.joined.join import Join
from raftcoord.steps.keys.request import Request
from tests.client.txn.joined.plain import Start, mock, start
from tests.databases.banks import Bank
from tests.databases.conftest import other, pg
from tests.databases.prepared_branches import new_name
from tests.steps.shop import SPEND

__all__ = ["other", "pg", "start"]


class Service:
    """A service whose clock is ``skew_s`` ahead, and advances only by ``waited_s``."""

    def __init__(self, client: Client, bank: Bank) -> None:
        self.client, self.bank, (self.name,) = client, bank, client.resources
        self.skew_s = self.waited_s = self.views = self.lookups = 0

    def serve(self, view: Callable[[Any], object] = id, *, headers: dict[str, str]) -> Any:
        def work(tx: Any) -> None:
            tx.enlist(connection, self.name).execute(SPEND)
            self.views += 1
            view(tx)

        join, request = Join(headers[TICKET_HEADER]), Request(self.client._services())
        with suppress(Unavailable), join.track_request(), closing(self.bank.connect()) as connection:
            run_now(join.verify(self.client._services(), [self.name]))
            request.join = join
            retry.run(self.client, work, 1, 60, "decided", request)
        return SimpleNamespace(status_code=(status := 200 if join.branches else 503), headers=join.headers(status))


@pytest.fixture
def service(start: Start, pg: Bank, monkeypatch: pytest.MonkeyPatch) -> Service:
    def ask(self: Any, operation: Any, *args: Any, seconds: float) -> Any:
        made.lookups += operation is operations.SHOW
        return original(self, operation, *args, seconds=max(seconds, 30))

    made, original = Service(start(new_name(), pg, resolver=True), pg), ClusterRequests.ask
    monkeypatch.setattr(ClusterRequests, "ask", ask)
    monkeypatch.setattr(lateness, "LATE_S", 5)
    monkeypatch.setattr(lateness, "monotonic", lambda: made.waited_s)
    monkeypatch.setattr(lateness, "wall_ms", lambda: wall_ms() + 1000 * (made.skew_s + made.waited_s))
    monkeypatch.setattr(lateness.Arrival, "_estimate", (0.0, -math.inf))
    return made


@pytest.mark.parametrize("skew_s", [0, 25, -600])
def test_only_late_request_looks_up_its_transaction(client: Client, service: Service, skew_s: int) -> None:
    def queue(headers: dict[str, str], *, gives_up: bool) -> Any:
        service.waited_s += 10
        if gives_up:
            client.resolve(tx.txid)
        return service.serve(headers=headers)

    service.skew_s = skew_s
    for _ in range(2):  # the first request measures the clocks
        service.lookups = 0
        client.run(lambda tx: tx.http(service.name, service.serve), timeout=60)
    assert service.lookups == 0
    with client.transaction(timeout=60) as tx:
        tx.http(service.name, queue, gives_up=False)
    service.waited_s = 0
    with pytest.raises(Aborted, match="status 503"), client.transaction(timeout=60) as tx:
        tx.http(service.name, queue, gives_up=True)
    assert (service.views, service.bank.balance()) == (3, 97)


@pytest.mark.parametrize("calls", [False, True])
def test_slow_view_neither_prepares_nor_calls_after_abort(client: Client, service: Service, calls: bool) -> None:
    def view(joined: Any) -> None:
        service.waited_s += 10
        client.resolve(tx.txid)
        if calls:
            joined.http("wallet", lambda headers: sent.append(1) or mock(headers=headers))

    sent: list[int] = []
    with pytest.raises(Aborted, match="status 503"), client.transaction(timeout=60) as tx:
        tx.http(service.name, service.serve, view)
    assert (sent, service.views, service.bank.prepared(service.name)) == ([], 1, [])
