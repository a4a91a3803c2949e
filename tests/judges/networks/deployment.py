"""The hosts and the database of "Deploy a cluster and participants", and a reader who follows the manual on them.

To type the commands yourself, run ``python -m tests.judges.networks.deployment NEW_DIRECTORY`` as root. Then
``NEW_DIRECTORY/on-host1 COMMAND`` runs a command on host1, and likewise up to host5, and on admin. To replace a host
with an empty one, write its name to ``NEW_DIRECTORY/replace``. Ctrl-C or SIGTERM stops the hosts.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import psycopg

from raftcoord.tools.database_servers import DatabaseServer
from tests.deploy.sandbox import skip_without
from tests.judges.networks.empty_hosts import EmptyHosts
from tests.judges.networks.machines import Machines, skip_without_machines
from tests.support.pages import section
from tests.support.paths import ROOT
from tests.support.until import until

HOSTS = ("host1", "host2", "host3", "host4", "host5")
ACCOUNTS = ("alice", "bob")
BANK = ROOT / "docs/examples/bank.py"
AS_CALLER = "RAFTCOORD_URL=raftcoord://host1,host2,host3 RAFTCOORD_CREDENTIALS=certs/client.payments.pem"
_SELF_SIGNED = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=db -keyout server.key -out server.crt"


def steps(heading: str) -> dict[int, str]:
    """Return the steps of a section's list, keyed by number."""
    found = re.findall(r"^(\d+)\. (.*?)(?=^\S|\Z)", section(heading, having=r"^1\. "), re.M | re.S)
    return {int(number): text for number, text in found}


def replaced(text: str, names: Mapping[str, str]) -> str:
    """Replace all the names at once, so that two can be swapped."""
    return re.sub("|".join(map(re.escape, names)), lambda found: names[found[0]], text)


class Reader:
    """Follows the manual. A block's fence names the file to save, or the hosts that run its commands."""

    def __init__(self, machines: Machines, server: DatabaseServer, directory: Path) -> None:
        self.machines = machines
        self.hosts = EmptyHosts(machines, directory)
        self.members = list(HOSTS[:3])
        """The hosts that have a node."""
        self._server = server

    def follow(self, heading: str) -> str:
        """Follow the section that has this heading, and blocks that name their hosts."""
        return self.type(section(heading, having=r"```sh \w"))

    def type(self, text: str, on: list[str] | None = None) -> str:
        """Run the blocks of a text. With ``on``, run only the hosts' blocks, and on all of those hosts at once."""
        output = ""
        for fence, indented in re.findall(r"^ *```\w+ ([^\n]+)\n(.*?)^ *```", text, re.M | re.S):
            body = textwrap.dedent(indented)
            places = fence.split()
            run = partial(self._run_block, body, places[0])
            if on is not None:
                if fence.startswith("host"):
                    with ThreadPoolExecutor() as pool:
                        output += "".join(pool.map(run, on))
            elif "." in fence:
                (self.hosts.home("admin") / fence).write_text(body)
            else:
                output += "".join(map(run, places))
        return output

    def _run_block(self, body: str, example_host: str, host: str) -> str:
        own = re.sub(rf"\bn{example_host[-1]}\b", f"n{host[-1]}", body)
        return self.run(host, *own.replace("\\\n", "").replace("&&\n", "&& ").splitlines())

    def run(self, host: str, *lines: str) -> str:
        outputs = []
        for line in lines:
            if line in ("raftcoord status", "raftcoord doctor"):  # a reader types more slowly than processes connect
                outputs.append(until(partial(self.hosts.run, host, line), f"{line} succeeds", 120))
            else:
                outputs.append(self.hosts.run(host, line))
            print(f"{host}$ {line}\n{outputs[-1]}", end="", flush=True)
        return "".join(outputs)

    def deploy(self, directory: str = r"\g<0>") -> None:
        """Install the cluster and its participants. ``directory`` replaces that of the nodes' environment."""
        self.follow("Create the certificates")
        assert "leader" in self.type(re.sub(r"/opt/raftcoord-[\w.]+", directory, section("Start the nodes")))
        shutil.copy(BANK, self.hosts.home("admin"))
        self.follow("Start the participants")
        assert "COMMITTED" in self.follow("Submit a transaction")
        assert self.balances() == [700, 1300]

    def connect(self, account: str) -> psycopg.Connection[Any]:
        with self.machines.inside("db"):
            return psycopg.connect(self._server.url(account))

    def query(self, statement: str) -> list[Any]:
        """Return the first column of the statement's rows in both databases."""
        found = []
        for name in ACCOUNTS:
            with self.connect(name) as connection:
                found += [row[0] for row in connection.execute(statement)]
        return found

    def balances(self) -> list[int]:
        return self.query("SELECT cents FROM account WHERE id = 1")


@contextmanager
def empty_deployment(directory: Path) -> Iterator[Reader]:
    """Create empty hosts, and a PostgreSQL server at db:5432 that accepts them only with TLS."""
    skip_without_machines(["ip", "nft"])
    skip_without("bwrap", "curl", "mount", "openssl", "setpriv", "systemd-analyze", "useradd")
    with ExitStack() as stack:
        stack.callback(os.umask, os.umask(0o022))
        machines = stack.enter_context(Machines([*HOSTS, "admin", "db"]))
        for name in machines.addresses:
            stack.callback(machines.destroy, name)
        with machines.inside("db"):
            settings = {"listen_addresses": "*", "max_prepared_transactions": "0", "ssl": "on"}
            server = DatabaseServer("postgresql", settings=settings)
            stack.callback(server.stop)
            data = server.directory / "data"
            subprocess.run(_SELF_SIGNED.split(), cwd=data, user=server.recipe.user, check=True, capture_output=True)
            with (data / "pg_hba.conf").open("a") as rules:
                rules.write("hostssl sameuser all samenet scram-sha-256\n")
            server.start()
            with psycopg.connect(server.url(), autocommit=True) as connection:
                for name in ACCOUNTS:
                    connection.execute(f"CREATE USER {name} PASSWORD 'PASSWORD'")
                    connection.execute(f"CREATE DATABASE {name} OWNER {name}")
        target = f"{machines.addresses['db']}:{server.port}"
        chain = f"type nat hook prerouting priority -100; tcp dport 5432 dnat to {target};"
        machines.call("db", "nft", f"table ip default_port {{ chain incoming {{ {chain} }}; }}")
        yield Reader(machines, server, directory)


def main(directory: Path) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory.mkdir()
    os.mkfifo(directory / "replace")
    with suppress(KeyboardInterrupt), empty_deployment(directory) as reader:
        for host in (*HOSTS, "admin"):
            reader.hosts.write_login(host)
        print(f"The hosts are ready. To stop them: kill {os.getpid()}", flush=True)
        while True:
            for host in set((directory / "replace").read_text().split()).intersection(HOSTS):
                reader.hosts.replace(host)
                print(f"{host} is empty", flush=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
