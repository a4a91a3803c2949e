"""Every kind of connection (kinds.py) recovers from each fault that drops packets silently.

One fault hits all kinds at once. Times count from the end of the fault. RAFTCOORD_SILENT_SERVERS selects servers by
name (servers.py); those that are not SQL servers also need ``postgresql``.
"""

import json
import os
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from raftcoord.processes import commands
from tests.judges.networks.machines import WITH_HOSTS, Machines, skip_without_machines
from tests.judges.networks.silence.kinds import (
    APPLICATION_NAME,
    INTERRUPTED,
    POSTGRESQL,
    SQL,
    TARGETS,
    Kind,
    list_rows,
    query,
)
from tests.judges.networks.silence.servers import KERNEL_SETTINGS, SERVERS, Server, list_missing
from tests.support.paths import ROOT
from tests.support.until import until

pytestmark = [pytest.mark.nightly, pytest.mark.cluster, pytest.mark.real_start]

HOSTS = os.environ.get("RAFTCOORD_SILENT_SERVERS", "").split() or list(SERVERS)
SQL_HOSTS = [host for host in HOSTS if host in SQL]
OUTAGE_S = 10
NAT_IDLE_S = 40
RESUME_S = 30
"""Work must resume this soon after its own time limit."""
NAT_RESUME_S = 10
"""An order that takes longer after a quiet period has waited on a dead connection."""
DEAD_SESSION_S = 60
EXTRA_SESSIONS_MAX = 2
"""The number of live sessions varies, because raftcoord opens some on demand."""
PATIENCE_S = 75

ISOLATE = ("iifname app drop", "oifname app drop")
NAT_SET = f"set known {{ type ipv4_addr . inet_service; flags dynamic, timeout; timeout {NAT_IDLE_S}s; }};"
NAT = (
    "iifname app tcp flags & syn == syn update @known { ip daddr . tcp sport } accept",
    "iifname app ip daddr . tcp sport @known update @known { ip daddr . tcp sport } accept",
    "oifname app ip saddr . tcp dport @known update @known { ip saddr . tcp dport } accept",
    *ISOLATE,
)


class Site:
    """The servers, one node, the application's host and a spare host."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self.directory, self.active = directory, "app"
        self.machines = stack.enter_context(Machines(["app", "spare", "node", *HOSTS]))
        self.orders: dict[Kind, set[str]] = defaultdict(set)
        self.has_nat = False
        self.write_hosts_file()
        threads = stack.enter_context(ThreadPoolExecutor(len(HOSTS)))  # a database server ends with its parent thread
        starts = {host: threads.submit(self._start_server, stack, host) for host in HOSTS}
        wait(starts.values())
        self.servers = {host: start.result() for host, start in starts.items()}
        self.rows = list_rows({host: each.url for host, each in self.servers.items()}, directory)

        log = stack.enter_context((directory / "log").open("w"))
        node, config = self.machines.addresses["node"], directory / "cluster.yaml"
        member = f"{{name: n1, peer: '{node}:7401', client: '{node}:7501'}}"
        config.write_text(f"cluster: shop\ndata_dir: data\nallow_remote: true\nnodes: [{member}]\n")
        self.machines.run("node", commands.node(config, "n1"), log)
        urls = json.dumps({host: each.url.replace("127.0.0.1", host) for host, each in self.servers.items()})
        program = [sys.executable, "-m", "tests.judges.networks.silence.application", str(directory), urls]
        command = [*WITH_HOSTS, str(directory / "hosts"), "env", f"RAFTCOORD_URL=raftcoord://{node}", *program]
        self.inputs = {name: self.machines.run(name, command, log, cwd=ROOT).stdin for name in ("app", "spare")}
        for name in self.inputs:
            stack.callback(self.machines.destroy, name)

    def _start_server(self, stack: ExitStack, host: str) -> Server:
        (self.directory / host).mkdir()
        self.machines.expose_loopback(host)
        self.machines.configure(host, KERNEL_SETTINGS.get(host, {}))
        with self.machines.inside(host):
            return stack.enter_context(SERVERS[host](self.directory / host))

    def write_hosts_file(self) -> None:
        (self.directory / "hosts").write_text("".join(f"{self.machines.addresses[host]} {host}\n" for host in HOSTS))

    def order(self, name: str) -> None:
        for row in self.rows:
            for each in [name] if name == INTERRUPTED else [f"{name}{number}" for number in range(row.burst)]:
                self.orders[row].add(each)
                print(row.name, each, file=self.inputs[self.active], flush=True)

    def warm_up(self) -> None:
        self.order("before")
        results = watch({row.name: partial(self.check_books, row) for row in self.rows})
        assert not {name: each.problem for name, each in results.items() if each.problem}
        self.sessions_before = {host: len(self.sessions(host)) for host in SQL_HOSTS}

    def interrupt(self, *rules: str) -> None:
        """Bring an order of every kind to its critical point, and then apply the fault's ``rules``."""
        no_responses = [f'iifname "{host}" tcp flags & psh == psh drop' for host in ("http", *TARGETS)]
        self.machines.filter(*no_responses)
        self.order(INTERRUPTED)
        for row in self.rows:
            until(partial(row.noted, "paused"), f"{row.name} pauses", 10)
        self.machines.filter(*no_responses, "oifname node drop")
        (self.directory / "prepare").touch()
        for host in SQL_HOSTS:
            until(partial(self.prepared, host), f"{host} has prepared branches", 5)
        self.machines.filter(*rules)

    def release(self) -> None:
        (self.directory / "fault").touch()

    def query(self, host: str, sql: str) -> list[Any]:
        with self.machines.inside(host):
            return query(self.servers[host].url.format("shop"), sql)

    def prepared(self, host: str) -> list[Any]:
        return self.query(host, "SELECT gid FROM pg_prepared_xacts" if host in POSTGRESQL else "XA RECOVER")

    def sessions(self, host: str) -> dict[str, Any]:
        """Describe the server's remote sessions, keyed by the client's address and port."""
        if host == "pgbouncer":
            return {remote: "" for _, remote in self.machines.connections(host) if not remote.startswith("127.")}
        sql = "SELECT host, db, command, time FROM information_schema.processlist WHERE host LIKE '10.%'"
        if host in POSTGRESQL:  # raftcoord sets no limit on the application's connections outside a transaction
            sql = (
                "SELECT host(client_addr) || ':' || client_port, application_name, state, left(query, 80) "
                "FROM pg_stat_activity WHERE client_addr <> '127.0.0.1' "
                f"AND (application_name, state) <> ('{APPLICATION_NAME}', 'idle')"
            )
        return {client: details for client, *details in self.query(host, sql)}

    def check_sessions(self, host: str) -> str:
        """Describe the sessions that are dead or exceed the earlier number, or return ""."""
        address, earlier = self.machines.addresses[host], self.sessions(host)
        live = {local for local, remote in self.machines.connections(self.active) if remote.startswith(f"{address}:")}
        if self.has_nat:
            known = self.machines.call("switch", "nft", "list set bridge faults known")
            live = {local for local in live if f"{address} . {local.partition(':')[2]} " in known}
        dead = {client: details for client, details in self.sessions(host).items() if client in earlier.keys() - live}
        if dead:
            return f"dead sessions: {dead}"
        extra = len(earlier) - self.sessions_before[host]
        return f"{extra} more sessions than before: {earlier}" if extra > EXTRA_SESSIONS_MAX else ""

    def check_books(self, row: Kind) -> str:
        """Describe how the row's books differ from its orders, or return ""."""
        if waiting := self.orders[row] - {*row.noted("answered")}:
            return f"no response to {waiting}; last error: {row.noted('failed')[-1:]}"
        with self.machines.inside(row.host):
            books = row.books(self.servers[row.host].keys())
        return "" if {*books.values()} == {len(self.orders[row])} else f"{len(self.orders[row])} orders, but {books}"


class Result(NamedTuple):
    seconds: float
    problem: str


def watch(checks: dict[str, Callable[[], str]]) -> dict[str, Result]:
    """Repeat each check until it returns no problem, for up to PATIENCE_S."""
    began, results = time.monotonic(), dict.fromkeys(checks, Result(0, "not checked"))
    while (left := [name for name in checks if results[name].problem]) and time.monotonic() < began + PATIENCE_S:
        time.sleep(1)
        for name in left:
            results[name] = Result(problem=checks[name](), seconds=time.monotonic() - began)
    return results


def vanish(site: Site) -> None:
    """The application's host loses power. The spare host takes over, and retries the interrupted orders."""
    site.warm_up()
    site.interrupt(*ISOLATE)
    site.machines.destroy("app")
    site.release()
    site.active = "spare"
    site.order(INTERRUPTED)


def outage(site: Site) -> None:
    site.warm_up()
    site.interrupt(*ISOLATE)
    site.release()
    time.sleep(OUTAGE_S)
    site.machines.filter()


def nat(site: Site) -> None:
    """A NAT in front of the application drops the connections that were idle during a quiet period."""
    site.machines.filter(*NAT, sets=NAT_SET)
    site.has_nat = True
    site.warm_up()
    time.sleep(NAT_IDLE_S + 5)


def move(site: Site) -> None:
    """Each server gets a new address under its name. It keeps running, so its old sessions keep their locks."""
    site.warm_up()
    old = ", ".join(site.machines.addresses[host] for host in HOSTS)
    site.interrupt(f"ip saddr {{ {old} }} drop", f"ip daddr {{ {old} }} drop")
    # Both addresses lead to 127.0.0.1, so the NAT would change a reused port, and a live session would look dead.
    site.machines.call("app", "sh", "-c", "echo 12000 30000 > /proc/sys/net/ipv4/ip_local_port_range")
    site.release()
    for number, host in enumerate(HOSTS, 100):
        # The old address stays, because a failed ARP request would give the sender an error.
        site.machines.addresses[host] = f"10.71.0.{number}"
        site.machines.call(host, "ip", "address", "add", f"10.71.0.{number}/24", "dev", "eth0")
    site.write_hosts_file()


@pytest.fixture(scope="module")
def table() -> Iterator[dict[str, dict[str, str]]]:
    """The cells by fault and row. They are printed after the last fault."""
    columns: dict[str, dict[str, str]] = {}
    yield columns
    print(f"\n{'seconds to recover':36}", *(f"{fault:>9}" for fault in columns))
    for name in next(iter(columns.values()), ()):
        print(f"{name:36}", *(f"{cells[name]:>9}" for cells in columns.values()))


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    skip_without_machines(["ip", "nft"])
    if missing := list_missing():
        pytest.skip(f"NOT TESTED: silent connections: missing {', '.join(missing)}")
    with ExitStack() as stack:
        yield Site(stack, tmp_path)


@pytest.mark.parametrize("fault", [vanish, outage, nat, move])
def test_work_resumes_and_dead_sessions_end(site: Site, fault: Callable[[Site], None], table: dict[str, Any]) -> None:
    fault(site)
    site.order("after")
    checks = {row.name: partial(site.check_books, row) for row in site.rows}
    checks |= {f"sessions-{host}": partial(site.check_sessions, host) for host in SQL_HOSTS}
    limits_s = {row.name: NAT_RESUME_S if site.has_nat else row.limit_s + RESUME_S for row in site.rows}

    def check_again(name: str) -> str:
        """Find an effect that was repeated, or a session that leaked, after the first check had passed."""
        if name.startswith("sessions-"):  # the orders may have opened spare connections, which close after a while
            seconds, found = watch({name: checks[name]})[name]
            return found or (f"slower than {DEAD_SESSION_S} s" if seconds > DEAD_SESSION_S else "")
        return checks[name]()

    cells, problems = table.setdefault(fault.__name__, {}), []
    for name, (seconds, found) in watch(checks).items():
        limit_s = limits_s.get(name, DEAD_SESSION_S)
        problem = found or check_again(name) or (f"slower than {limit_s} s" if seconds > limit_s else "")
        cells[name] = f"{'FAIL ' if problem else ''}{'>' if found else ''}{seconds:.0f}"
        problems += [f"{name}: {problem}"] if problem else []
    for host in SQL_HOSTS:
        cells[f"sessions before/after-{host}"] = f"{site.sessions_before[host]}/{len(site.sessions(host))}"
        problems += [f"{host}: still prepared: {branch}" for branch in site.prepared(host)]
    if site.has_nat:  # nothing was in progress, so no order has a reason to fail
        problems += [
            f"{row.name}: {each}" for row in site.rows for each in row.noted("failed") if each.startswith("after")
        ]
    assert not problems, "\n".join([f"see {site.directory}/log", *problems])
