"""The commands of docs/operations take the tutorial's shop through the life of a cluster, under orders.

The test stands in for sudo and scp, and runs the command of the systemd unit itself. ``pytest -s`` prints a transcript.
"""

import re
import shutil
import ssl
import urllib.request
from contextlib import closing
from pathlib import Path

import pytest

from tests.deploy.files import UNITS, unit_settings
from tests.judges.operations.buyers import Buyers
from tests.judges.operations.hosts import HOSTS, WITH_URL, Hosts, Started, age, with_shop
from tests.judges.operations.manual import commands
from tests.support.until import until

pytestmark = pytest.mark.nightly

INVITED = {"/etc/raftcoord/cluster.yaml": "/var/lib/raftcoord"}


class Reader:
    """Follows the manual."""

    def __init__(self, hosts: Hosts) -> None:
        self.hosts = hosts
        self.admin = hosts.root / "host1/raftcoord-admin"
        self.webs = {"host1": hosts.serve("host1")}
        self.buyers = Buyers(self.webs["host1"][1], 1, 0.2)
        self._inviter: Started | None = None

    def follow(self, heading: str, **replacements: str) -> None:
        for place, line in commands(heading):
            for old, new in replacements.items():
                line = re.sub(old, new, line)
            print(f"{place}$ {line}")
            self._run(place, line)

    def _run(self, place: str, line: str) -> None:
        host = {"admin": "host1", "web": "host2"}.get(place, place)
        if "gunicorn" in line:
            for each in ("host2", "host1"):
                self.restart_web(each, line)
            return
        if is_service := "systemctl enable" in line:
            [variable], [command] = (
                unit_settings(UNITS / "raftcoord.service", key) for key in ("Environment", "ExecStart")
            )
            line = f"{variable} {command.removeprefix('/opt/raftcoord/bin/')}"
        line = line.removeprefix("sudo -u raftcoord ").replace("/var/lib/raftcoord", "~/node")
        line = re.sub(r"^scp (.*) (host\d):", r"cp \1 ~/../\2", line).replace("KEY", self.buyers.last_key)
        if self._inviter is not None:
            line = line.replace("TOKEN", self._inviter.token())
        line = f"{WITH_URL} {line}" if place == "web" else line
        started = self.hosts.start(host, line, self.admin if place == "admin" else None)
        if "node invite" in line:
            self._inviter = started
            assert started.token(), started.output()
            return
        if not is_service:
            print(started.succeed(), end="")
        if self._inviter is not None and "--no-start" not in line:
            print(self._inviter.succeed().splitlines()[-1])
            self._inviter = None

    def drain(self, host: str) -> None:
        """Take a web server out of the load balancer, and stop it."""
        if host in self.webs:
            web, socket = self.webs.pop(host)
            self.buyers.servers = [each for each in self.buyers.servers if each != socket]
            web.process.terminate()
            web.output()

    def restart_web(self, host: str, line: str = f"{WITH_URL} gunicorn shop.wsgi") -> None:
        self.drain(host)
        self.webs[host] = self.hosts.serve(host, line)
        self.buyers.servers = [socket for _, socket in self.webs.values()]

    def destroy(self, host: str) -> None:
        """Replace the host by an empty one, with the admin directory and the shop's certificate from their copy."""
        self.hosts.power_off(host)
        self.drain(host)
        shutil.rmtree(self.hosts.root / host)
        self.hosts.deploy(host)
        if host == "host1":
            shutil.copytree(self.hosts.root / "safe", self.admin)
        shutil.copy(self.hosts.root / "safe/certs/client.shop.pem", self.hosts.root / host)

    def done(self, what: str) -> None:
        until(self.hosts.is_whole, "all hosts vote")
        self.buyers.wait_for(4)
        shutil.copytree(self.admin, self.hosts.root / "safe", dirs_exist_ok=True)
        statuses = self.buyers.statuses
        print(f"== {what}: statuses {dict(statuses)}, longest pause {self.buyers.longest_pause_s()[0]:.1f} s")
        assert set(statuses) <= {0, 201, 409, 503}
        statuses.clear()


def test_cluster_is_grown_repaired_renewed_and_restored(tmp_path: Path) -> None:
    with with_shop(tmp_path) as hosts:
        reader = Reader(hosts)
        with closing(reader.buyers):
            reader.buyers.wait_for(4)
            for heading in ("Add two nodes", "Connect the application", "Replace the local node"):
                reader.follow(heading)
            reader.done("grow")
            reader.follow("Where to run commands", **INVITED)
            check_metrics(hosts)

            reader.drain("host1")
            hosts.deploy("host1")
            reader.restart_web("host1")
            reader.done("redeploy")
            assert not (hosts.app("host1") / "raftcoord-data").exists()

            commits = hosts.commits()
            reader.drain("host1")  # a killed worker's mail would wait for its lease
            reader.destroy("host1")
            reader.follow("Replace an invited host")
            reader.done("replace host1")
            assert not re.search(r"\bn[14]\b", hosts.call(hosts.directory("host2"), "status").stdout)

            age(hosts.directory("host2") / "certs/node.n2.pem", reader.admin / "certs", 10)
            until(lambda: "invite n2 --renew" in hosts.call(reader.admin, "status").stdout, "status warns")
            for heading in ("Renew an invited node", "Set up", "Revoke credentials"):
                reader.follow(heading)
            until(lambda: "expire" not in hosts.call(reader.admin, "status").stdout, "the node has reloaded")
            reader.done("renew and revoke")

            reader.follow("Back up", **INVITED)
            ledger = shutil.copy(hosts.directory("host2") / "ledger", tmp_path)
            reader.done("back up")
            hosts.orders += reader.buyers.finish()
        hosts.check_books()

        for host in HOSTS:
            reader.destroy(host)
        shutil.copy(ledger, tmp_path / "host1")
        reader.follow("Restore invited nodes", **{" -y": " -y --ahead 0"})
        reader.restart_web("host2")
        with closing(Buyers(reader.webs["host2"][1], 1, 0.2)) as reader.buyers:
            for heading in ("Add two nodes", "Replace the local node"):
                reader.follow(heading, **{"^mv .*": "", "raftcoord-data": "~/raftcoord-admin"})
            reader.done("restore")
            hosts.orders += reader.buyers.finish()
        hosts.check_books()
        assert commits <= hosts.commits()
        print(f"== books: {len(hosts.orders)} orders, items, charges and mails")
        print(hosts.start("host1", "raftcoord doctor --audit", reader.admin).succeed())


def check_metrics(hosts: Hosts) -> None:
    context = ssl.create_default_context(cafile=hosts.root / "safe/certs/authorities.crt")
    context.load_cert_chain(hosts.root / "host2/client.shop.pem")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    for address in hosts.addresses.values():
        with opener.open(f"https://{address}:7601/metrics") as response:
            assert b"raftcoord_certificate_expiry" in response.read()
