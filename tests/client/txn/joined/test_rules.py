"""When a service refuses to join, what a caller sends, and the limits of both."""

import asyncio
import socket
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Any

import httpx
import pytest
import requests

from raftcoord import (
    Aborted,
    AsyncClient,
    Client,
    Declined,
    LocalProtocolError,
    Overloaded,
    TxId,
    limits,
)
from raftcoord.api.messages.tickets import TICKET_HEADER, Ticket
from raftcoord.client.txn.joined import hooks
from raftcoord.client.txn.joined.shared import get_join_state
from raftcoord.config import Config
from raftcoord.testing import receipt
from raftcoord.tools.database_servers import DatabaseServer
from tests.client.txn.joined.plain import Start, mock, start
from tests.client.txn.joined.spending import spend
from tests.databases.banks import Bank, PostgreSqlBank
from tests.databases.conftest import other, pg
from tests.databases.prepared_branches import new_name
from tests.support.lossy import lossy
from tests.support.until import until

__all__ = ["other", "pg", "start"]


def refusal(client: Client, name: str, service: Client, bank: Bank, send: Any = spend) -> tuple[str, bool]:
    errors, before = [], bank.balance()
    with pytest.raises(Aborted) as raised, client.transaction(timeout=60) as tx:
        tx.http(name, send, service, bank, errors)
    assert bank.balance() == before
    return errors[0], raised.value.cause.retryable


def test_service_requires_resolver_for_its_database(client: Client, start: Start, pg: Bank, other: Bank) -> None:
    service = start(name := new_name(), pg)
    text, is_retryable = refusal(client, name, service, pg)
    assert ("no resolver reports" in text, is_retryable) == (True, True)
    served = start(name, other, resolver=True)
    assert "no resolver reports" in refusal(client, name, service, pg)[0]
    assert "point to different databases" in refusal(client, name, served, pg)[0]
    client.run(lambda tx: tx.http(name, spend, served, other, []), timeout=60)
    assert other.balance() == 99


def test_service_on_lossy_server_must_accept_the_risk(
    client: Client, start: Start, own_postgresql: DatabaseServer
) -> None:
    with closing(PostgreSqlBank(own_postgresql)) as bank, lossy(own_postgresql):
        service = start(name := new_name(), bank, resolver=True)
        text, is_retryable = refusal(client, name, service, bank)
        assert ("fsync is off" in text, is_retryable) == (True, True)
        with Client.from_env(resources={name: f"{bank.url}?check_durability=false"}) as accepting:
            client.run(lambda tx: tx.http(name, spend, accepting, bank, []), timeout=60)
            until(lambda: bank.balance() == 99, "the service's branch is committed")


def test_service_rejects_ambiguous_resource_name(client: Client, start: Start, pg: Bank, other: Bank) -> None:
    start(name := new_name(), other, resolver=True)
    text, is_retryable = refusal(client, name, start(name, pg, resolver=True), pg)
    assert ("different databases" in text, is_retryable) == (True, False)
    assert "other projects" in refusal(client, "default", start("default", pg), pg)[0]


def test_expired_or_misaddressed_ticket_is_refused(client: Client, start: Start, pg: Bank) -> None:
    def send(change: dict[str, Any], *args: Any, headers: dict[str, str]) -> Any:
        ticket = replace(Ticket.parse(headers[TICKET_HEADER]), **change).with_signature(keys._signing[1])
        return spend(*args, headers={TICKET_HEADER: ticket.header})

    service, keys = start(name := new_name(), pg), get_join_state(client._services()).keys
    assert "expired" in refusal(client, name, service, pg, partial(send, {"sent_ms": 1}))[0]
    assert "the ticket is for" in refusal(client, "another", service, pg)[0]
    assert refusal(client, name, service, pg, partial(send, {"key_id": "0" * 16}))[1]
    assert keys._signing_until < 0


def test_name_of_a_declined_service_stays_reserved(client: Client, pg: Bank) -> None:
    with client.transaction(timeout=60) as tx, closing(pg.connect()) as connection:
        with pytest.raises(Declined):
            tx.http("stock", mock, "declined")
        for use in (lambda: tx.call("stock", {}), lambda: tx.enlist(connection, "stock")):
            with pytest.raises(LocalProtocolError, match="already used for a service"):
                use()
        for number in range(limits.TICKET_NAMES_MAX):
            tx.http(f"service{number}", mock)
        with pytest.raises(LocalProtocolError, match="cannot call another"):
            tx.http("stock", mock)


@pytest.mark.parametrize(
    ("status", "state", "sent"), [(500, "failed", 2), (500, "", 1), (502, "", 1), (200, "", 1), (307, "", 1)]
)
@pytest.mark.parametrize("raises", [False, True])
def test_response_without_a_receipt_is_not_retried(
    client: Client, status: int, state: str, sent: int, raises: bool
) -> None:
    def respond(request: httpx.Request) -> httpx.Response:
        seen.append((request.headers["X-Own"], round(request.extensions["timeout"]["read"], -2)))
        return httpx.Response(status, headers=receipt(request.headers, state) if state else {"Location": "/next"})

    seen, events = [], {"response": [httpx.Response.raise_for_status] * raises}
    with httpx.Client(transport=httpx.MockTransport(respond), follow_redirects=True, event_hooks=events) as http:
        send = partial(http.post, "http://stock/", headers={"X-Own": "1"})
        with pytest.raises(Aborted):
            client.run(lambda tx: tx.http("stock", send), attempts=2, timeout=500)
    assert seen == [("1", 500)] * sent


def test_request_to_silent_service_times_out(client: Client) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, requests.Session() as http:
        http.trust_env = False
        with pytest.raises(Aborted, match="ReadTimeout"), client.transaction(timeout=2) as tx:
            tx.http("stock", http.post, f"http://127.0.0.1:{server.getsockname()[1]}")
        with server.accept()[0] as connection:
            assert f"{TICKET_HEADER}: 1.".encode() in connection.recv(4096)


def test_cancelled_http_call_aborts_transaction(config: Config, start: Start, pg: Bank) -> None:
    async def hang(**_: Any) -> None:
        asyncio.current_task().cancel()
        await asyncio.Event().wait()

    async def buy(*more: Any) -> None:
        async with AsyncClient.from_config(config) as caller, caller.transaction(timeout=60, wait="completed") as tx:
            calls = [tx.http(name, spend, service, pg, []), *(tx.http("wallet", each) for each in more)]
            await asyncio.gather(*calls, return_exceptions=True)

    service = start(name := new_name(), pg, resolver=True)
    with pytest.raises(Aborted, match="interrupted"):
        asyncio.run(buy(hang))
    asyncio.run(buy())
    assert pg.balance() == 99


def test_pending_hooks_are_capped_and_drops_are_logged(
    start: Start, pg: Bank, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(limits, "WAITING_HOOKS_MAX", 1)
    monkeypatch.setattr(hooks, "_DRAIN_TIMEOUT_S", 0.1)
    own, results = start(new_name(), pg), []
    get_join_state(own._services()).hooks.add(txid := TxId.new(), "stock", results.append)
    with pytest.raises(Overloaded), own.transaction(timeout=60) as tx:
        tx.http("stock", mock)
    own.close()
    until(lambda: results == [None])
    assert f"hooks of transaction {txid} do not run" in caplog.text
