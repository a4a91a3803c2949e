"""A lost response neither hides an operator's change nor closes the connections of ``client.run``."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import raftcoord.testing
from raftcoord.client.transport import failover
from raftcoord.consensus.identity import NonMember
from raftcoord.consensus.membership import LeaderView, plan_change
from raftcoord.core.tables.members import make_initial_members
from raftcoord.rpc.codes import to_rpc
from raftcoord.types import NodeName
from tests.client import scripted_node
from tests.support.new_process import NewProcess


async def replace_node(is_started: bool) -> str:
    """The leader's first response is lost, and the new member connects only before the fourth request."""
    vars(failover)["STARTUP_RETRY_S"] = 0.0
    name = NodeName("n3")
    members = make_initial_members({NodeName(f"n{n}"): (n, f"{n:032x}", "", "") for n in (1, 2, 3)})
    waiting = {name: NonMember("0a" * 16, "h:1", "h:2")} if is_started else {}
    links = map(frozenset[int], [{2}, {2}, {2}, {2, 4}])

    def respond(method: str, params: list[Any]) -> Any:
        nonlocal members
        linked = next(links)
        try:
            members = plan_change("replace", name, members, LeaderView(1, linked, linked, waiting))
        except raftcoord.RaftcoordError as error:
            return to_rpc(error)
        return scripted_node.HANG_UP if waiting.pop(name, None) else {"by": "n1", "members": []}

    async with scripted_node.cluster(1) as nodes, scripted_node.client_of(nodes) as client:
        nodes[0].answers["change_members"] = respond
        await client.admin.replace_node(name, timeout=60)
    return "replaced"


def test_replacement_is_reported_after_lost_response(in_new_process: NewProcess) -> None:
    assert in_new_process(replace_node, True) == "replaced"
    assert in_new_process(replace_node, False) == "raises NotYet"


async def change_participant(is_lost: bool) -> list[str]:
    """The node refuses each request, except one whose response is lost."""
    refusal, errors = to_rpc(raftcoord.LocalProtocolError("the name is unknown")), []
    async with scripted_node.cluster(1) as nodes, scripted_node.client_of(nodes) as client:
        for method in ("replace_participant", "forget_participant"):
            nodes[0].answers[method] = scripted_node.in_turn(scripted_node.HANG_UP if is_lost else refusal, refusal)
            try:
                await getattr(client.admin, method)("bank", "ann", timeout=60)
            except raftcoord.RaftcoordError as error:
                errors.append("unknown" if "may have changed" in str(error) else type(error).__name__)
    return errors


def test_participant_change_is_unknown_after_lost_response(in_new_process: NewProcess) -> None:
    assert in_new_process(change_participant, True) == ["unknown"] * 2
    assert in_new_process(change_participant, False) == ["LocalProtocolError"] * 2


def count_orders(reconnects: bool) -> Any:
    with closing(sqlite3.connect("shop.db")) as db:
        db.execute("CREATE TABLE orders (txid)")
        with raftcoord.testing.cluster({"shop": f"sqlite:///{Path.cwd()}/shop.db"}) as nodes, nodes.client() as client:
            nodes.fail_next("after-decision")
            insert = "INSERT INTO orders VALUES (?)"
            client.run(lambda tx: tx.enlist(db, "shop").execute(insert, [str(tx.txid)]).rowcount, wait="completed")
        with closing(sqlite3.connect("shop.db")) as new:
            return (new if reconnects else db).execute("SELECT count(*) FROM orders").fetchone()[0]


def test_run_keeps_connection_after_lost_response(in_new_process: NewProcess) -> None:
    assert in_new_process(count_orders, False) == 1
    assert in_new_process(count_orders, True) == 1
