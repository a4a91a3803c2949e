"""A ticket stays valid when the node that issued its key restarts."""

import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import create_engine, text

from raftcoord import Client, Unavailable
from raftcoord.integrations.sqlalchemy import JoinTicket, Session, attach
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from tests.support.new_process import NewProcess
from tests.support.until import until


def order_from_new_service(url: str, restart: str) -> str:
    config = write_local_config(Path.cwd(), nodes=1)
    cluster = LocalCluster(config, throwaway=True)
    os.environ["RAFTCOORD_URL"] = f"raftcoord://{config.nodes[0].client}"
    engine = attach(create_engine(url.replace("postgresql:", "postgresql+psycopg:")), "stock")

    def reach(moment: str) -> None:
        if moment == restart:
            cluster.stop("n1")
            cluster.start("n1")
        until(lambda: service.admin.node_info()["reports"], "the resolver has reported")

    def view(session: Session) -> tuple[str, int]:
        session.execute(text("UPDATE accounts SET amount = amount - 1"))
        return "", 200

    def send(headers: dict[str, str]) -> Any:
        reach("during the call")
        ticket = JoinTicket(headers)
        try:
            with Session(engine, client=service) as session:
                _, status = session.run_joined(view, ticket)
        except Unavailable:
            status = 503
        return SimpleNamespace(status_code=status, headers=ticket.receipt(status))

    cluster.start_all()
    try:
        with (
            Client.from_env(resources={"stock": url}, resolver=True) as service,
            Client.from_env() as caller,
        ):
            caller.cluster_id(timeout=60)
            reach("before the call")
            caller.run(lambda tx: tx.http("stock", send), attempts=1, timeout=60)
    finally:
        cluster.kill("n1")
    return "committed"


@pytest.mark.cluster
@pytest.mark.slow("restarts a node in each of two programs")
def test_ticket_outlives_its_node(in_new_process: NewProcess, postgresql: Any) -> None:
    assert in_new_process(order_from_new_service, postgresql, "during the call") == "committed"
    assert in_new_process(order_from_new_service, postgresql, "before the call") == "committed"
