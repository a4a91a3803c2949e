"""The commands of "Deploy a cluster and participants" work on empty hosts. ``pytest -s`` prints a transcript."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import psycopg
import pytest

from raftcoord.tools.database_servers import DatabaseServer
from tests.deploy.sandbox import skip_without
from tests.networks.empty_hosts import EmptyHosts
from tests.networks.machines import Machines, skip_without_machines
from tests.operations.manual import section
from tests.support.pages import block
from tests.support.until import until

pytestmark = [pytest.mark.nightly, pytest.mark.cluster]

AS_CALLER = "RAFTCOORD_URL=raftcoord://host1,host2,host3 RAFTCOORD_CREDENTIALS=certs/client.payments.pem"
TRAFFIC = """
import select, sys, raftcoord

with raftcoord.Client.from_env() as client:
    while not select.select([sys.stdin], [], [], 0.05)[0]:
        for cents in (1, -1):
            payloads = {"alice": {"cents": -cents}, "bob": {"cents": cents}}
            print(client.submit(payloads, timeout=60, wait="completed").state, flush=True)
"""


class Reader:
    """Follows the page. A block's fence names the file to save, or the hosts that run its commands."""

    def __init__(self, machines: Machines, server: DatabaseServer, directory: Path) -> None:
        self.machines = machines
        self.hosts = EmptyHosts(machines, directory)
        self._server = server

    def follow(self, heading: str) -> str:
        output = ""
        text = section("deploy-participants.md", heading).replace("db:5432", f"db:{self._server.port}")
        for places, body in re.findall(r"^```\w+ (.*?)\n(.*?)^```", text, re.M | re.S):
            if "." in places:
                (self.hosts.home("admin") / places).write_text(body)
                continue
            for host in places.split():
                own = body if host == "admin" else body.replace("n1", f"n{host[-1]}")
                output += self.run(host, *own.splitlines())
        return output

    def run(self, host: str, *lines: str) -> str:
        outputs = []
        for line in lines:
            print(f"{host}$ {line}")
            if line in ("raftcoord status", "raftcoord doctor"):  # a reader types more slowly than processes connect
                outputs.append(until(partial(self.hosts.run, host, line), f"{line} succeeds", 120))
            else:
                outputs.append(self.hosts.run(host, line))
            print(outputs[-1], end="")
        return "".join(outputs)

    def balances(self) -> list[int]:
        found = []
        for name in ("alice", "bob"):
            with self.machines.inside("db"), psycopg.connect(self._server.url(name)) as connection:
                found += [cents for (cents,) in connection.execute("SELECT cents FROM account")]
        return found

    @contextmanager
    def under_traffic(self) -> Iterator[None]:
        """Move a cent back and forth during the block, without retries, and assert that every transfer commits."""
        (self.hosts.home("admin") / "traffic.py").write_text(TRAFFIC)
        caller = self.hosts.start("admin", f"{AS_CALLER} python traffic.py")
        assert caller.stdout is not None
        assert caller.stdout.readline() == "COMMITTED\n"
        yield
        states = caller.communicate("stop", timeout=180)[0].splitlines()
        assert set(states) == {"COMMITTED"}
        print(f"-- all {len(states)} concurrent transfers committed")


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    skip_without_machines(["ip"])
    skip_without("bwrap", "curl", "setpriv", "systemd-analyze", "useradd")
    with ExitStack() as stack:
        stack.callback(os.umask, os.umask(0o022))
        machines = stack.enter_context(Machines(["host1", "host2", "host3", "admin", "db"]))
        for name in machines.addresses:
            stack.callback(machines.destroy, name)
        with machines.inside("db"):
            server = DatabaseServer("postgresql", settings={"listen_addresses": "*", "max_prepared_transactions": "0"})
            stack.callback(server.stop)
            with next(server.directory.rglob("pg_hba.conf")).open("a") as rules:
                rules.write("host sameuser all samenet scram-sha-256\n")
            server.start()
            with psycopg.connect(server.url(), autocommit=True) as connection:
                for name in ("alice", "bob"):
                    connection.execute(f"CREATE USER {name} PASSWORD 'PASSWORD'")
                    connection.execute(f"CREATE DATABASE {name} OWNER {name}")
        yield Reader(machines, server, tmp_path)


def add_field(reader: Reader) -> None:
    program = block("python bank.py").replace("cents: int\n", 'cents: int\n    note: str = ""\n')
    for host in ("host1", "host2"):
        (reader.hosts.home(host) / "bank.py").write_text(program)
    with reader.under_traffic():
        reader.follow("Deploy a new version")
    reader.run("admin", """sed -i 's/: 300/: 300, "note": "rent"/' pay.py""")


def rename_bob(reader: Reader) -> None:
    with reader.under_traffic():
        reader.run(
            "admin",
            "raftcoord certs issue participant:robert",
            "sed s/0:9465/0:9466/ bob.env > robert.env",
            "scp -p robert.env certs/participant.robert.pem root@host2:raftcoord",
        )
        reader.run(
            "host2",
            "install -m 0600 -o bank -t /etc/raftcoord/bank participant.robert.pem robert.env",
            "systemctl enable --now raftcoord-participant@robert",
            "curl -fsS --retry 7 --retry-connrefused http://127.0.0.1:9466/ready",
        )
    reader.run("admin", "sed -i s/bob/robert/ pay.py")
    until(lambda: "bob" not in reader.hosts.run("admin", "raftcoord txn ls --state open"), "bob has finished")
    reader.follow("Retire a participant")


def test_participants_are_deployed_changed_and_retired(reader: Reader) -> None:
    reader.follow("Create the certificates")
    assert "leader" in reader.follow("Start the nodes")
    reader.follow("Start the participants")
    assert "COMMITTED" in reader.follow("Submit a transaction")
    assert reader.balances() == [700, 1300]

    add_field(reader)
    assert "COMMITTED" in reader.run("admin", f"{AS_CALLER} python pay.py")
    assert reader.balances() == [400, 1600]
    assert reader.follow("What to keep for a restore").startswith("0 contradictions")

    rename_bob(reader)
    assert "bob" not in reader.run("admin", "raftcoord participant ls")

    reader.machines.destroy("host1")
    print("-- host1 is destroyed")
    assert "COMMITTED" in reader.run("admin", f"{AS_CALLER} python pay.py")
    until(lambda: reader.balances() == [100, 1900], "both accounts have applied the payment")
