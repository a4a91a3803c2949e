"""A stopping process waits for prepared branches, but not for another resolver."""

import os
from concurrent.futures import ThreadPoolExecutor, wait
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import create_engine, text

from raftcoord import Client, limits, testing
from raftcoord.integrations.sqlalchemy import JoinTicket, Session, attach
from raftcoord.resolver import resource
from tests.support.new_process import NewProcess


def stop(url: str, role: str, is_call_open: bool) -> list[Any]:
    """Close the client that runs the only resolver. Return whether it has waited, and the committed balance."""

    def serve(headers: dict[str, str]) -> Any:
        ticket, spend = JoinTicket(headers), text("UPDATE accounts SET amount = amount - 1")
        with Session(engine, client=clients["service"]) as session:
            session.run_joined(lambda session: session.execute(spend).close(), ticket)
        return SimpleNamespace(status_code=200, headers=ticket.receipt(200))

    vars(resource)["_SUCCESSOR_WAIT_S"], vars(limits)["STOP_DRAIN_MS"] = 60, 4000  # so that a wait is unmistakable
    engine = attach(create_engine(url.replace("://", "+psycopg://")), "stock")
    with testing.cluster() as cluster, ThreadPoolExecutor() as pool:
        os.environ["RAFTCOORD_URL"] = f"raftcoord://{cluster.config.nodes[0].client}"
        roles = ("service", "caller", "other")
        clients = {each: Client.from_env(resources={"stock": url}, resolver=each == role) for each in roles}
        for number in range(10):
            with clients["caller"].transaction(timeout=30) as tx:
                tx.http("stock", serve)
                if is_call_open and number == 9:
                    waiting = wait([pool.submit(clients[role].close)], 0.5).not_done
        if not is_call_open:
            waiting = wait([pool.submit(clients[role].close)], 3).not_done
        with engine.connect() as connection:
            return [bool(waiting), connection.scalar(text("SELECT amount FROM accounts"))]


@pytest.mark.slow("it starts a program with a cluster")
@pytest.mark.parametrize(
    "role", ["service", *(pytest.param(each, marks=pytest.mark.nightly) for each in ("caller", "other"))]
)
def test_stop_does_not_wait_for_replacement(in_new_process: NewProcess, postgresql: Any, role: str) -> None:
    assert in_new_process(stop, postgresql, role, False) == [False, 90]


@pytest.mark.slow("it starts a program with a cluster")
def test_stop_waits_for_prepared_branch(in_new_process: NewProcess, postgresql: Any) -> None:
    assert in_new_process(stop, postgresql, "service", True) == [True, 90]
