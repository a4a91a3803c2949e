"""The manual repairs the recommended deployment under keyed traffic, and every request is paid once.

Select one event with ``-m nightly -k lose_host``. ``pytest -s`` prints a transcript.
"""

import re
import shutil
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.judges.networks.deployment import ACCOUNTS, AS_CALLER, HOSTS, Reader, empty_deployment, replaced, steps
from tests.judges.networks.payer import add_request
from tests.judges.releases import sources
from tests.judges.releases.commits import PREVIOUS_RELEASE
from tests.support.pages import section
from tests.support.paths import ROOT
from tests.support.until import until

pytestmark = pytest.mark.cluster

PREPARED = "SELECT txid FROM raftcoord_branches WHERE state = 'prepared'"
COMMITTED = "SELECT txid FROM raftcoord_branches WHERE state = 'committed'"


class Payments:
    """The traffic during one event."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._before = reader.query("UPDATE account SET cents = cents + 10000 WHERE id = 1 RETURNING cents")
        reader.run("admin", "rm -f rent.* rest.*", f"echo {time.time_ns() // 1_000_000} > rent.time")
        self._payer = reader.hosts.start("admin", f"{AS_CALLER} python -m tests.judges.networks.payer")
        self.wait_for_more()

    def wait_for_more(self) -> None:
        goal = self._reader.balances()[1] + 2
        until(lambda: self._payer.poll() or self._reader.balances()[1] >= goal, "more payments commit", 120)
        assert self._payer.poll() is None, self._payer.communicate()[0]

    def finish(self) -> None:
        self.wait_for_more()
        output = self._payer.communicate("stop", timeout=180)[0]
        assert self._payer.returncode == 0, output

    def audit(self) -> None:
        count = len((self._reader.hosts.home("admin") / "rent.jsonl").read_text().splitlines())
        until(lambda: not self._reader.query(PREPARED), "all branches are finished", 120)
        alice, bob = self._before
        assert self._reader.balances() == [alice - count, bob + count]
        self._reader.follow("What to keep for a restore")
        status = self._reader.run("admin", "raftcoord status")
        assert len(re.findall(r"^\W*n\d .*(?:leader|follower)", status, re.M)) == len(self._reader.members)
        print(f"== {count} requests, each paid once")


@contextmanager
def without_failed_payments(reader: Reader) -> Iterator[None]:
    payments = Payments(reader)
    yield
    payments.finish()
    payments.audit()


def erase_disks(reader: Reader, hosts: list[str]) -> None:
    for host in hosts:
        reader.run(host, f"crash raftcoord-node@n{host[-1]}; rm -r /var/lib/raftcoord")


def lose_disk(reader: Reader) -> None:
    with without_failed_payments(reader):
        erase_disks(reader, ["host2"])
        reader.run("host2", "boot")
        reader.type(section("Replace a disk"))


def lose_host(reader: Reader) -> None:
    step = steps("Replace a host")
    with without_failed_payments(reader):
        reader.hosts.replace("host1")
        reader.type(step[2])
        reader.type(section("Start the nodes"), on=["host1"])
        reader.type(step[4])
        reader.type(section("Start the participants"), on=["host1"])


def for_host(text: str, example: str, host: str) -> str:
    return replaced(text, {example: host, f"n{example[-1]}": f"n{host[-1]}"})


def grow_to_five(reader: Reader) -> None:
    config = reader.hosts.home("admin") / "cluster.yaml"
    with without_failed_payments(reader):
        for host in HOSTS[3:]:
            step = {number: for_host(text, "host4", host) for number, text in steps("Add a node").items()}
            [line] = re.findall(r"`(- \{.*?)`", step[1])
            config.write_text(config.read_text().replace("tls:", f"  {line}\ntls:"))
            reader.type(step[2])
            reader.type(section("Start the nodes"), on=[host])
            reader.type(step[4].replace("host1 host2 host3", " ".join(reader.members)))
            reader.type(step[5], on=reader.members)
            reader.members.append(host)


def renew(reader: Reader) -> None:
    step = steps("Renew the certificates")
    before = {path: path.read_bytes() for path in reader.hosts.directory.glob("host*/etc/raftcoord/*/*.pem")}
    assert len(before) == len(reader.members) + 4
    with without_failed_payments(reader):
        reader.type(step[1].replace("1 2 3", " ".join(host[-1] for host in reader.members)))
        reader.type(step[2], on=reader.members)
        reader.type(step[3] + step[5])
    assert [path for path, content in before.items() if path.read_bytes() == content] == []


def upgrade(reader: Reader) -> None:
    step = steps("Upgrade a cluster")
    with without_failed_payments(reader):
        for host in reader.members:
            reader.hosts.check_out(host, ROOT)
        outdated = [host for host in reader.members if "previous" in reader.run(host, "readlink /opt/raftcoord")]
        reader.type(step[1], on=outdated)
        for host in reader.members:
            reader.type(step[2], on=[host])
            reader.run("admin", "raftcoord status")
        reader.type(step[3] + step[5])
    for host in reader.members:
        environments = reader.hosts.run(host, "for pid in $(cat /run/*@*.pid); do cat /proc/$pid/environ; done")
        assert "/hosts/previous" not in environments


def lose_ledger(reader: Reader, lost: list[str]) -> Payments:
    """Erase the disks during a payment, boot the hosts, and check that they do not create a ledger."""
    payments = Payments(reader)
    reader.run(
        "host1",
        "systemctl start raftcoord-backup",
        "mkdir -p /root/ledger",
        "cp /var/lib/raftcoord-backups/* /root/ledger",
    )
    payments.wait_for_more()
    with reader.connect("bob") as blocker:
        blocker.execute("SELECT FROM account FOR UPDATE")
        until(lambda: reader.query("SELECT 1 FROM pg_locks WHERE NOT granted") and reader.query(PREPARED), "bob waits")
        erase_disks(reader, lost)
        reader.machines.destroy("admin")
        reader.machines.plug_in("admin")
    for _ in range(3):
        add_request(reader.hosts.home("admin"), f"backlog {uuid.uuid4()}")
    for host in lost:
        reader.run(host, "boot")
    paid = reader.query(COMMITTED)[0]
    assert "ABORTED" not in reader.run("admin", f"raftcoord txn resolve {paid} --timeout 5 || true")
    reader.run("host1", "! systemctl start raftcoord-backup")
    return payments


def rebuild_ledger(reader: Reader, first: str, number: int, arguments: str = "") -> None:
    """Follow the procedure with step ``number``, which either recovers or restores, on the host ``first``."""
    step = steps("Recover or restore the ledger")
    others = [host for host in reader.members if host != first]
    reader.type(step[1], on=reader.members)
    check_nodes, check_backup = step[2].split("Find the newest backup")
    reader.type(check_nodes.replace("cluster.yaml\n", "cluster.yaml || test $? = 2\n"), on=reader.members)
    reader.type(check_backup)
    reader.type(step[number].replace(" -y", f" -y --ahead 1 {arguments}") + step[5], on=[first])
    reader.type(step[6], on=others)
    reader.type(step[7].replace("n2 n3", " ".join(f"n{host[-1]}" for host in others)))
    audit = reader.type(step[8].replace("'\n", "' || true\n"))
    [record] = re.findall(r"`(raftcoord txn record .*?)`", section("Transactions without a decision"))
    for txid in set(reader.query(PREPARED)):
        if txid in audit and txid in reader.query(COMMITTED):
            reader.run("admin", record.replace("TXID", txid))
        elif txid in audit:
            reader.run("admin", record.replace("TXID committed", f"{txid} aborted") + " || test $? = 3")
    until(lambda: not reader.query(PREPARED), "all branches are finished", 120)


def pay_backlog(reader: Reader) -> None:
    names = {"```sh": "```sh admin"}
    for example, name in zip("ab", ACCOUNTS, strict=True):
        names[f'bank-{example}="$BANK_{example.upper()}_URL"'] = f"{name}=postgresql://{name}:PASSWORD@db/{name}"
    reader.type(replaced(section("Finish the requests"), names))


def lose_most_disks(reader: Reader) -> None:
    majority = len(reader.members) // 2 + 1
    payments = lose_ledger(reader, reader.members[:majority])
    first, *others = reader.members[majority:]
    copies = [f"/hosts/{host}/var/lib/raftcoord/n{host[-1]}" for host in others]
    rebuild_ledger(reader, first, 3, " ".join([f"/var/lib/raftcoord/n{first[-1]}", *copies]) if copies else "")
    pay_backlog(reader)
    payments.audit()


def lose_all_disks(reader: Reader) -> None:
    reader.run("host1", "rm -rf /var/lib/raftcoord-backups")
    payments = lose_ledger(reader, reader.members)
    rebuild_ledger(reader, "host1", 4)
    pay_backlog(reader)
    payments.audit()


def check_out_previous_release(reader: Reader) -> None:
    links = reader.hosts.directory / "links"
    links.mkdir()
    shutil.copytree(sources.unpack(PREVIOUS_RELEASE, links, "cli"), reader.hosts.directory / "previous")
    for host in reader.members:
        reader.hosts.check_out(host, Path("/hosts/previous"))


@pytest.mark.slow("it installs three hosts, and restores them")
def test_loss_of_all_disks_creates_no_ledger_and_is_repaired(tmp_path: Path) -> None:
    with empty_deployment(tmp_path) as reader:
        reader.deploy()
        lose_all_disks(reader)


EVENTS = (lose_disk, lose_host, grow_to_five, renew, upgrade, lose_most_disks)


@pytest.mark.nightly
@pytest.mark.parametrize(
    "events",
    [
        *(pytest.param([event], id=event.__name__) for event in EVENTS),
        pytest.param([grow_to_five, lose_most_disks], id="two_survivors"),
        pytest.param([*EVENTS, lose_all_disks], id="in_a_row"),
    ],
)
def test_every_request_is_paid_once(tmp_path: Path, events: list[Callable[[Reader], None]]) -> None:
    with empty_deployment(tmp_path) as reader:
        if upgrade in events:
            check_out_previous_release(reader)
        reader.deploy("/opt/raftcoord-previous")
        for event in events:
            print(f"== {event.__name__}")
            event(reader)
