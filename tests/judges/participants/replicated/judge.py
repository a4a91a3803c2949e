"""The cases, and the rules that hold in all of them.

The money is exact, and neither damage nor a loss is reported. Only an asynchronous failover may lose commits. Orders
must then stop, and the manual's repair must make the money exact and resume them.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Final, NamedTuple

from tests.judges.participants.replicated import events
from tests.judges.participants.replicated.events import Report
from tests.judges.participants.replicated.site import Settings, Site
from tests.judges.participants.replicated.topologies import make_url, query, start_topology

_REPORTS_LOSS: Final = "has lost commits"
_BLAMES_FUNCTION: Final = "remove commit"
_WITH_STANDBY: Final = ("postgresql", "mariadb", "mysql")


class Event(NamedTuple):
    name: str
    happen: Callable[[Site, Report], None]
    databases: tuple[str, ...] = _WITH_STANDBY
    is_synchronous: bool = True
    has_name: bool = True
    """Whether alice connects through the name. Without it, the server sees her connections end as in production."""


EVENTS: Final = (
    Event("switchover", events.switch_over),
    Event("synchronous-failover", events.fail_over, (*_WITH_STANDBY, "galera")),
    Event("asynchronous-failover", events.fail_over_with_loss, is_synchronous=False),
    Event("lost-standby", events.lose_standby, has_name=False),
    Event("lagging-replica", events.point_at_lagging_replica),
    Event("move", events.move_without_our_rows),
    Event("conflict", events.write_on_all_nodes, ("galera",)),
    Event("stale-read", events.read_from_lagging_nodes, ("galera",)),
)


class Case(NamedTuple):
    event: Event
    database: str
    way: str


CASES: Final = {
    f"{event.name}/{database}/{way}": Case(event, database, way)
    for event in EVENTS
    for database in event.databases
    for way in ("url", "sqlalchemy")
}


def judge(case: Case, settings: Settings) -> Report:
    """Run a case on new servers. Raises ServerNotInstalled."""
    report = Report()
    with ExitStack() as stack:
        topology = start_topology(stack, case.database, is_synchronous=case.event.is_synchronous)
        site = Site(stack, topology, case.way, settings)
        site.start_alice(site.name.url if case.event.has_name else make_url(topology.primary))
        try:
            _run(site, case.event, report)
        except AssertionError as error:
            report.faults.append(str(error))
        report.orders = len(site.orders)
        report.faults += [*_check_money(site), *_check_messages(site, case.event)]
        report.log = site.read_log()
    return report


def _run(site: Site, event: Event, report: Report) -> None:
    with site.sending_orders():
        site.wait_for_commits(20)
        event.happen(site, report)
        if event.is_synchronous:
            _wait_until_resumed(site, report)
    if not event.is_synchronous:
        site.settle()
        assert any(_check_money(site)), "the failover has lost nothing"
        report.repaired = events.repair_lost_commits(site)
        with site.sending_orders():
            _wait_until_resumed(site, report)
    site.settle()


def _wait_until_resumed(site: Site, report: Report) -> None:
    began = time.monotonic()
    site.wait_for_commits(1)
    report.resumed_s = time.monotonic() - began
    site.wait_for_commits(20)


def _check_money(site: Site) -> Iterator[str]:
    urls = (site.alice_url, site.bob_url)
    if total := sum(int(query(url, "SELECT sum(cents) FROM account")[0][0]) for url in urls):
        yield f"the money is off by {total} cents"
    journals = [Counter(query(url, "SELECT number, what FROM journal")) for url in urls]
    wrong = 0
    for order in site.orders:
        calls = {tuple(each[order.number, call] for call in ("reserve", "confirm", "cancel")) for each in journals}
        is_paid = calls == {(1, 1, 0)}
        is_unpaid = calls <= {(0, 0, 0), (1, 0, 1)}
        if order.outcome is None:
            wrong += not (is_paid or is_unpaid)
        else:
            wrong += not (is_paid if order.outcome.committed else is_unpaid)
    if wrong:
        yield f"the calls of {wrong} orders do not match their outcomes"


def _check_messages(site: Site, event: Event) -> Iterator[str]:
    log = site.read_log()
    if event.is_synchronous and _REPORTS_LOSS in log:
        yield "the log reports a false loss"
    if not event.is_synchronous and _REPORTS_LOSS not in log:
        yield "the log does not report the lost commits"
    if blamed := sum(_BLAMES_FUNCTION in str(order.outcome) for order in site.orders) or log.count(_BLAMES_FUNCTION):
        yield f"a correct function is blamed {blamed} times"
    if damage := site.list_damage():
        yield f"{len(damage)} orders are reported as damage"
    if listed := site.audit():
        yield f"the audit lists {len(listed)} branches, such as {listed[0]}"
