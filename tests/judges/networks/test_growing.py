"""The tutorial's shop grows to three machines with separate networks, under load, and then loses the first one.

The databases and the web servers use Unix sockets, which every network namespace can reach. The buyers do the work of
a load balancer. A shell function stands in for scp.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psycopg
import pytest

from raftcoord.config import Config
from raftcoord.processes.local_cluster import LocalCluster
from raftcoord.tools.database_servers import DatabaseServer, list_child_pids
from tests.judges.networks.machines import Machines, skip_without_machines
from tests.judges.operations.buyers import Buyers, is_healthy
from tests.support.paths import ROOT
from tests.support.until import until

pytestmark = [pytest.mark.nightly, pytest.mark.cluster]

HOSTS = ("host1", "host2", "host3")
SHOP = ROOT / "docs/examples/django_shop"
STOCK = 1_000_000
PAUSE_S_MAX = 3.0
SCP = 'scp() { cp "$1" "$2" "../${3%:}"; }'

COMMANDS = (
    ("host1", "raftcoord node invite --address host1 -c raftcoord-data"),
    ("host2", "raftcoord node join TOKEN --address host2 -d"),
    ("host1", "raftcoord node invite -c raftcoord-data"),
    ("host3", "raftcoord node join TOKEN --address host3 -d"),
    ("host1", "raftcoord certs issue client:shop -c raftcoord-data"),
    ("host1", "scp -p raftcoord-data/certs/client.shop.pem host2:"),
    ("host2", "RAFTCOORD_URL=raftcoord://host1,host2,host3 RAFTCOORD_CREDENTIALS=~/client.shop.pem gunicorn shop.wsgi"),
)


class Hosts:
    def __init__(self, machines: Machines, server: DatabaseServer, root: Path) -> None:
        self.machines, self.server, self.root = machines, server, root

    def home(self, host: str) -> Path:
        return self.root / self.machines.addresses[host]

    def web(self, host: str) -> Path:
        return self.server.directory / host

    def start(self, host: str, line: str) -> subprocess.Popen[str]:
        environment = os.environ | {
            "HOME": str(self.home(host)),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PGHOST": str(self.server.directory),
            "PGPORT": str(urlsplit(self.server.url()).port),
            "PGUSER": "postgres",
            "PROVIDER_URL": f"http://{self.machines.addresses['provider']}:8100",
            "GUNICORN_CMD_ARGS": f"-b unix:{self.web(host)} -p {self.web(host)}.pid --threads 4 --log-level warning",
        }
        line = re.sub(r"host\d", lambda found: self.machines.addresses[found[0]], line)
        command = ["bash", "-ec", f"{SCP}; {line}"]
        return self.machines.run(host, command, subprocess.PIPE, cwd=self.home(host), env=environment)

    def run(self, host: str, line: str) -> str:
        process = self.start(host, line)
        output = process.communicate(timeout=180)[0]
        assert process.returncode == 0, output
        return output

    def column(self, database: str, query: str) -> list[Any]:
        with psycopg.connect(self.server.url(database)) as connection:
            return [row[0] for row in connection.execute(query)]

    def prepared(self) -> set[str]:
        return set(self.column("orders", "SELECT gid FROM pg_prepared_xacts"))

    def provided(self, action: str, field: str) -> list[Any]:
        rows = map(json.loads, (self.home("provider") / "actions").read_text().splitlines())
        return sorted(row[field] for row in rows if row["action"] == action)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    skip_without_machines(["ip"])
    with ExitStack() as stack:
        server = DatabaseServer("postgresql")
        stack.callback(server.stop)
        server.start()
        for name in ("orders", "stock"):
            server.create_database(name)
        machines = stack.enter_context(Machines([*HOSTS, "provider"]))
        made = Hosts(machines, server, tmp_path)
        for name in machines.addresses:
            shutil.copytree(SHOP, made.home(name))
            stack.callback(machines.destroy, name)
        provider = made.home("provider") / "mock_provider.py"
        provider.write_text(provider.read_text().replace("127.0.0.1", machines.addresses["provider"]))
        made.start("provider", "python mock_provider.py 8100 0.02 > actions")
        made.run("host1", "python manage.py migrate; python manage.py migrate --database stock")
        made.column("stock", f"INSERT INTO shop_item (name, amount) VALUES ('tea', {STOCK}) RETURNING name")
        yield made


def grow(hosts: Hosts, buyers: Buyers) -> None:
    is_busy = os.getloadavg()[0] > 2 * (os.cpu_count() or 1)
    token, inviter = "", None
    for host, line in COMMANDS:
        print(f"{host}$ {line}")
        if "node invite" in line:
            inviter = hosts.start(host, line)
            assert inviter.stdout is not None
            token = inviter.stdout.readline().split()[-1]
        elif "gunicorn" in line:
            hosts.start(host, line)
            until(lambda: is_healthy(hosts.web("host2")), "the web server responds")
            buyers.servers.append(hosts.web(host))
        else:
            print(hosts.run(host, line.replace("TOKEN", token)), end="")
            assert inviter is not None
            assert inviter.wait(60) == 0
        buyers.wait_for(20)
        real_s, undisturbed_s = buyers.longest_pause_s()
        print(f"-- {len(buyers.orders)} orders, longest pause {real_s:.2f} s")
        assert (undisturbed_s if is_busy else real_s) <= PAUSE_S_MAX


def freeze_with_branches(hosts: Hosts, pids: list[int]) -> set[str]:
    """If any branches are prepared, suspend the processes that could finish them and return the branches."""
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    if hosts.prepared():
        time.sleep(0.1)  # the server finishes the statements that it has received
        if left := hosts.prepared():
            return left
    for pid in pids:
        os.kill(pid, signal.SIGCONT)
    return set()


def test_shop_grows_to_three_hosts_and_survives_host_loss(hosts: Hosts) -> None:
    web = hosts.start("host1", "exec gunicorn shop.wsgi")
    with closing(Buyers(hosts.web("host1"))) as buyers:
        buyers.wait_for(30)
        buyers.longest_pause_s()
        grow(hosts, buyers)
        assert "postgres" not in (hosts.home("host2") / "raftcoord-node/cluster.yaml").read_text()
        assert not (hosts.home("host2") / "raftcoord-data").exists()

        buyers.servers = [hosts.web("host1")]
        buyers.wait_for(10)
        resolver = LocalCluster(Config.load(hosts.home("host1") / "raftcoord-data")).resolver.pid
        assert resolver is not None
        [survivor] = list_child_pids(int(hosts.web("host2").with_suffix(".pid").read_text()))
        pids = [*list_child_pids(web.pid), resolver, survivor]
        left = until(lambda: freeze_with_branches(hosts, pids), "the program has prepared branches")
        hosts.machines.destroy("host1")
        shutil.rmtree(hosts.home("host1"))
        began, buyers.servers = time.monotonic(), [hosts.web("host2")]
        assert left & hosts.prepared()
        os.kill(survivor, signal.SIGCONT)
        until(lambda: not left & hosts.prepared(), "the branches are finished")
        print(f"host1 destroyed: {len(left)} prepared branches finished after {time.monotonic() - began:.2f} s")
        buyers.wait_for(100)
        print(f"100 more orders, longest pause {buyers.longest_pause_s()[0]:.2f} s")
        buyers.finish()

    orders = sorted(buyers.orders)
    assert set(buyers.statuses) <= {0, 201, 409, 503}
    assert hosts.column("orders", "SELECT id FROM shop_order ORDER BY id") == orders
    assert hosts.column("stock", "SELECT amount FROM shop_item") == [STOCK - len(orders)]
    assert hosts.provided("charge", "id") == sorted(hosts.column("orders", "SELECT charge FROM shop_order"))
    until(lambda: hosts.provided("mail", "order") == orders, "every order has one mail", 120)
    assert not hosts.provided("refund", "id")
    assert not hosts.prepared()
    print(f"books: {len(orders)} orders, items, charges and mails; no refund; statuses {sorted(buyers.statuses)}")
    status = hosts.start("host3", "raftcoord status -c raftcoord-node").communicate()[0]
    print(status)
    assert "leader" in status
