"""After each mishap, the recommended commands lead to a healthy cluster."""

import shutil
from collections.abc import Callable

import pytest

from tests.judges.operations.hosts import HOSTS, Hosts, age
from tests.judges.operations.operator import Operator
from tests.support.until import until

pytestmark = [pytest.mark.slow("it repairs a cluster of real processes"), pytest.mark.xdist_group("grown")]

Mishap = Callable[[Hosts, Operator, str], str]
"""Damages a host. Returns the first error that the operator sees."""


def stopped(hosts: Hosts, operator: Operator, host: str) -> str:
    hosts.power_off(host)
    return ""


def wiped(hosts: Hosts, operator: Operator, host: str) -> str:
    hosts.power_off(host)
    shutil.rmtree(hosts.directory(host) / "data")
    return hosts.start_local_node().output() if host == "host1" else ""


def rebuilt_with_old_certificates(hosts: Hosts, operator: Operator, host: str) -> str:
    hosts.power_off(host)
    directory = hosts.directory(host)
    shutil.copytree(directory.rename(hosts.root / host / "old") / "certs", directory / "certs")
    if host == "host1":
        return hosts.start_local_node().output()
    operator.lost.append(host)
    return ""


def expired(hosts: Hosts, operator: Operator, host: str) -> str:
    hosts.power_off(host)
    for path in hosts.directory(host).glob("certs/*.*.pem"):
        age(path, operator.admin / "certs", -40)  # so long ago that the authority's list drops it
    return ""


def all_expired(hosts: Hosts, operator: Operator, host: str) -> str:
    for each in HOSTS:
        expired(hosts, operator, each)
    hosts.install_client(operator.admin)
    return ""


def all_expired_without_member_files(hosts: Hosts, operator: Operator, host: str) -> str:
    """Only node.db lists the members."""
    error = all_expired(hosts, operator, host)
    paths = [path for each in HOSTS for path in (hosts.root / each).rglob("*.members")]
    assert paths
    for path in paths:
        path.unlink()
    return error


def only_survivor(hosts: Hosts, operator: Operator, host: str) -> str:
    for each in HOSTS:
        if each != host:
            hosts.power_off(each)
            shutil.rmtree(hosts.directory(each) / "data")
    operator.has_majority = False
    until(lambda: hosts.call(hosts.directory("host3"), "status").code, "the leader steps down")
    return ""


def all_wiped(hosts: Hosts, operator: Operator, host: str) -> str:
    return only_survivor(hosts, operator, "")


def authority_lost(hosts: Hosts, operator: Operator, host: str) -> str:
    hosts.power_off(host)
    for path in operator.admin.glob("certs/*"):
        path.unlink()
    return hosts.call(hosts.directory("host2"), "certs issue client:new").stderr


OF_ONE_HOST = (stopped, wiped, rebuilt_with_old_certificates, expired, only_survivor)
IN_EVERY_RUN = [
    (wiped, "host1"),
    (rebuilt_with_old_certificates, "host1"),
    (only_survivor, "host2"),
    (all_wiped, "host2"),
]
"""Each mishap that loses data, on one host."""
MISHAPS = IN_EVERY_RUN + [
    pytest.param(mishap, host, marks=pytest.mark.nightly)
    for mishap in OF_ONE_HOST
    for host in ("host1", "host2")
    if (mishap, host) not in IN_EVERY_RUN
]
MISHAPS += [
    pytest.param(mishap, "host1", marks=pytest.mark.nightly)
    for mishap in (authority_lost, all_expired_without_member_files)
]


def repair(hosts: Hosts, mishap: Mishap, host: str) -> None:
    operator, commits = Operator(hosts), hosts.commits()
    assert commits
    error = mishap(hosts, operator, host)
    operator.repair(host, error)
    if mishap is not all_wiped:
        until(lambda: commits <= hosts.commits(), "the ledger has every acknowledged commit", 5)
    hosts.buy()
    assert hosts.call(operator.admin, "certs issue client:new").code == 0
    with hosts.client(operator.admin / "certs/client.new.pem") as client:
        assert client.cluster_id()


@pytest.mark.parametrize(("mishap", "host"), MISHAPS)
def test_following_advice_repairs_cluster(grown: Hosts, mishap: Mishap, host: str) -> None:
    repair(grown, mishap, host)
