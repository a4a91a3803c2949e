"""The events in alice's database. Each runs among orders, and returns when commits should be possible again.

An event raises AssertionError if it cannot continue, for example because a message is missing.
"""

import re
import time
from dataclasses import dataclass, field
from typing import Final

from raftcoord.tools.database_servers import DatabaseServer
from tests.judges.participants.replicated import bank
from tests.judges.participants.replicated.site import COUNT_PREPARED, INSTANCES, Site
from tests.judges.participants.replicated.topologies import (
    Galera,
    Replication,
    create_bank,
    make_server,
    make_url,
    query,
)
from tests.support.until import until

_NAMES_STANDBY: Final = re.compile(r"waiting for a (semi-)?synchronous standby")
_DETOUR_S: Final = 2.0
"""How long the name points at the wrong server."""


@dataclass
class Report:
    faults: list[str] = field(default_factory=list)
    orders: int = 0
    resumed_s: float | None = None
    """The time from the end of the event until a new order has committed."""
    most_sessions: int | None = None
    repaired: int | None = None
    """How many orders were repaired after the log had reported lost commits."""
    log: str = ""


def _get_replication(site: Site) -> Replication:
    assert isinstance(site.topology, Replication)
    return site.topology


def _get_galera(site: Site) -> Galera:
    assert isinstance(site.topology, Galera)
    return site.topology


def _promote(site: Site) -> None:
    site.topology.promote()
    site.writer = site.topology.standby
    site.name.point_at(site.writer)


def switch_over(site: Site, report: Report) -> None:
    _get_replication(site).stop_writes()
    _promote(site)


def fail_over(site: Site, report: Report) -> None:
    site.topology.primary.kill()
    _promote(site)


def fail_over_with_loss(site: Site, report: Report) -> None:
    until(lambda: query(make_url(site.topology.standby), "SELECT 1 FROM journal"), "the standby's first order")
    _get_replication(site).disconnect_standby()
    site.wait_for_commits(20)
    fail_over(site, report)
    first = len(site.orders)
    until(lambda: "has lost commits" in " ".join(site.run("status").split()), "the loss in the status", 60)
    until(lambda: sum(order.outcome is not None for order in site.orders[first:]) >= 20, "20 more outcomes", 60)
    assert not any(order.outcome for order in site.orders[first:]), "an order has committed after the loss"


def repair_lost_commits(site: Site) -> int:
    """Follow "Restore a participant's database" in the manual, and return the number of repaired orders."""
    parts = {str(order.txid): order.parts["alice"] for order in site.orders}
    site.stop_alice()
    fixes = {branch["txid"]: branch["fix"].partition("first run: ")[2] for branch in site.audit()}
    fixes = {txid: sql for txid, sql in fixes.items() if sql}  # alice finishes the other branches when she starts
    for txid, printed_sql in fixes.items():
        changes = [sql for call in ("reserve", "confirm") for sql in bank.make_statements(call, parts[txid])]
        query(site.alice_url, "BEGIN", printed_sql, *changes, "COMMIT")
    site.start_alice(site.name.url)
    site.settle()
    site.run("txn", "acknowledge", "--all", "--of", "alice", "--as", "ann", "--yes")
    return len(fixes)


def lose_standby(site: Site, report: Report) -> None:
    topology = _get_replication(site)
    topology.standby.kill()
    back_at = time.monotonic() + site.settings.absence_s
    report.most_sessions = 0
    while time.monotonic() < back_at:
        ((sessions,),) = query(topology.primary.url(), topology.sessions_sql)
        report.most_sessions = max(report.most_sessions, sessions)
        time.sleep(0.5)
    # The manual allows two sessions for each thread. Each instance also has a thread that lists its branches.
    if report.most_sessions > 2 * (site.settings.threads + INSTANCES):
        report.faults.append(f"{site.settings.threads} threads had {report.most_sessions} sessions")
    for place, text in (("the log", site.read_log()), ("status", " ".join(site.run("status").split()))):
        if not _NAMES_STANDBY.search(text):
            report.faults.append(f"{place} does not name the standby")
    topology.standby.start()


def _read_from_lagging(site: Site, *servers: DatabaseServer) -> None:
    """Send the outcomes of some orders to servers that lack their votes."""
    with site.holding_orders():
        newest = "SELECT max(txid) FROM raftcoord_branches"
        assert query(make_url(servers[0]), newest) != query(site.alice_url, newest), "the server does not lag"
        site.name.point_at(*servers)
    time.sleep(_DETOUR_S)


def point_at_lagging_replica(site: Site, report: Report) -> None:
    topology = _get_replication(site)
    until(lambda: query(make_url(topology.standby), "SELECT 1 FROM journal"), "the standby's first order")
    topology.set_replay(is_running=False)
    _read_from_lagging(site, topology.standby)
    site.name.point_at(topology.primary)
    topology.set_replay(is_running=True)


def _copy_rows(source: DatabaseServer, target: DatabaseServer, *tables: str) -> None:
    for table in tables:
        rows = query(make_url(source), f"SELECT * FROM {table}")
        query(make_url(target), f"INSERT INTO {table} VALUES {', '.join(map(repr, rows))}")


def move_without_our_rows(site: Site, report: Report) -> None:
    """Move the schema and the user's rows to a new server, and then follow the participant's message."""
    topology = _get_replication(site)
    old = site.writer
    new = make_server(site.stack, old.database.name)
    new.start()
    create_bank(new)
    bank.Bank("alice", make_url(new)).close()  # creates raftcoord's tables
    query(make_url(new), "DELETE FROM raftcoord_participants")
    with site.holding_orders():
        site.name.point_at(new)
        until(lambda: query(old.url(), topology.sessions_sql) == [(0,)], "the end of the old server's sessions")
        _copy_rows(old, new, "account", "journal")
        site.writer = new
    advice = "copy the rows of raftcoord_branches, and then those of raftcoord_participants"
    until(lambda: advice in site.read_log(), "the advice to copy raftcoord's rows", 15)
    time.sleep(_DETOUR_S)
    assert query(site.alice_url, COUNT_PREPARED) == [(0,)], "alice has voted in a database that lacks her rows"
    _copy_rows(old, new, "raftcoord_branches", "raftcoord_participants")


def write_on_all_nodes(site: Site, report: Report) -> None:
    """Let the writers conflict on a few accounts, even after a function's last statement."""
    nodes = _get_galera(site).nodes

    def count_conflicts() -> int:
        return sum(int(query(node.url(), "SHOW STATUS LIKE 'wsrep_local_bf_aborts'")[0][1]) for node in nodes)

    site.accounts = 3
    site.work_s = 0.02
    site.name.point_at(*nodes)
    until(lambda: count_conflicts() >= 100, "100 conflicts", 60)


def read_from_lagging_nodes(site: Site, report: Report) -> None:
    topology = _get_galera(site)
    topology.delay_other_nodes()
    _read_from_lagging(site, *reversed(topology.nodes))
