"""A joined service that writes to a bank."""

from contextlib import closing
from types import SimpleNamespace
from typing import Any

from raftcoord import (
    Client,
    Refused,
)
from raftcoord.api.messages.tickets import TICKET_HEADER
from raftcoord.client.transport.runtime import run_now
from raftcoord.client.txn import retry
from raftcoord.client.txn.joined.join import Join
from raftcoord.errors import RaftcoordError
from raftcoord.steps.keys.request import Request
from tests.databases.banks import Bank
from tests.steps.shop import SPEND


def spend(service: Client, bank: Bank, errors: list[str], *, headers: dict[str, str]) -> Any:
    """A service without a framework."""
    join, request, (name,) = Join(headers[TICKET_HEADER]), Request(service._services()), service.resources
    try:
        with join.track_request(), closing(bank.connect()) as connection:
            run_now(join.verify(service._services(), [name]))
            request.join = join
            retry.run(service, lambda tx: tx.enlist(connection, name).execute(SPEND), 1, 60, "decided", request)
    except (RaftcoordError, Refused) as error:
        errors.append(str(error))
    return SimpleNamespace(status_code=(status := 500 if errors else 200), headers=join.headers(status))
