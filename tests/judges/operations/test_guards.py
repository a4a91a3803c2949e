"""The refusals and warnings of a grown cluster."""

import json
import shutil

import pytest

from raftcoord import COMMIT, Client, TxId
from raftcoord.errors import ConfigError, Unavailable
from raftcoord.tls import keyring
from tests.judges.operations.hosts import HOSTS, WITH_URL, Hosts, age
from tests.support.until import until

pytestmark = [pytest.mark.slow("it starts three nodes"), pytest.mark.xdist_group("grown")]


def warnings(hosts: Hosts, host: str, check: str) -> set[str]:
    rows = json.loads(hosts.call(hosts.directory(host), "doctor -o json").stdout)["rows"]
    return {row["subject"] for row in rows if (row["check"], row["verdict"]) == (check, "warning")}


def test_restore_and_recover_refuse_while_majority_serves(grown: Hosts) -> None:
    first, restore = grown.directory("host1"), f"restore {grown.root}/ledger -y"
    grown.power_off("host1")
    until(lambda: grown.call(first, "status").code == 0, "status finds the other nodes")
    assert "A majority is serving" in grown.call(first, "recover -y").stderr
    shutil.rmtree(first / "data")
    assert "raftcoord node start n1" in grown.call(first, restore).stderr
    assert "a member that still has its data (candidates: n2 on" in grown.call(first, "recover -y").stderr
    (first / "cluster.yaml.members").unlink()  # release 0.4 did not write it
    assert "n2, n3 are in use" in grown.call(first, restore).stderr
    assert "may still run (node:n2 node:n3)" in grown.call(first, f"restore {grown.root}/before-growth -y").stderr
    grown.call(first, "init --force --name raftcoord-data")  # its n2 and n3 have other addresses
    assert "n2, n3 are in use" in grown.call(first, restore).stderr
    assert not (first / "data/n1").exists()

    rehearsal = grown.app("host3")
    grown.call(rehearsal, "init --nodes 1 --name raftcoord-data")
    ended = grown.call(rehearsal, restore)
    assert (ended.code, "only for a test" in ended.stderr) == (0, True)


def test_empty_nodes_do_not_create_new_ledger(grown: Hosts) -> None:
    grown.power_off(*HOSTS)
    for host in HOSTS:
        shutil.rmtree(grown.directory(host) / "data")
        assert grown.call(grown.directory(host), f"node start n{host[-1]}").code == 0
    with grown.client() as client, pytest.raises(Unavailable):
        client.decide(TxId.new(), COMMIT, timeout=3)
    grown.power_off(*HOSTS)
    third, restore = grown.directory("host3"), f"restore {grown.root}/ledger -y"
    assert "only node n3" in grown.call(third, f"{restore} --node n1").stderr
    done = json.loads(grown.call(third, f"{restore} -o json").stdout)
    assert (done["node"], done["add"]) == ("n3", ["n1", "n2"])


def test_leftover_files_prevent_new_ledger(grown: Hosts) -> None:
    grown.power_off("host1")
    first = grown.directory("host1")
    old = first.rename(grown.root / "host1/old")
    shutil.copytree(old / "certs", first / "certs", ignore=shutil.ignore_patterns(".*"))
    with pytest.raises(ConfigError, match="RAFTCOORD_URL"):
        Client.local(first)
    grown.call(first, "init --nodes 1 --name raftcoord-data")
    assert "second ledger" in grown.call(first, "up -d").stderr

    shutil.rmtree(first)  # this time, the application starts before the backup is put back
    with Client.local(first) as client:
        assert client.decide(TxId.new(), COMMIT).committed
    shutil.copytree(old / "certs", first / "certs")
    assert (
        "second ledger" in grown.call(first, f"node invite --minutes 0.01 --address {grown.addresses['host1']}").stderr
    )
    grown.call(first, "down")
    assert "second ledger" in grown.call(first, "certs init").stderr
    for path in old.glob("cluster.yaml*"):
        shutil.copy(path, first)
    assert "has the cluster id" in grown.call(first, "node start n1").stderr


def test_joined_host_cannot_create_certificate_authority(grown: Hosts) -> None:
    second = grown.directory("host2")
    age(second / "certs/node.n2.pem", grown.directory("host1") / "certs", 20)
    before = {path: path.read_bytes() for path in second.glob("certs/*")}
    for command in ("certs init", "certs init --new-authority", "certs issue node:n2", "node remove n3 -y"):
        ended = grown.call(second, command)
        assert (ended.code, "authority" in ended.stderr) == (2, True), ended
    assert "3 nodes" in grown.call(second, "up -d --tls").stdout
    assert {path: path.read_bytes() for path in second.glob("certs/*")} == before
    assert grown.call(grown.directory("host1"), "certs issue node:n2").code == 0


@pytest.mark.nightly
def test_expiring_certificates_are_reported(grown: Hosts) -> None:
    first = grown.directory("host1")
    certs, late = first / "certs", {"resolver:stock", "client:local", "client:shop"}
    for who in late:
        age(certs / f"{who.replace(':', '.')}.pem", certs, 10)
    assert warnings(grown, "host1", "certificate") == late
    status = grown.call(first, "status").stdout
    assert all(f"{who} expires" in status for who in late)
    assert "resolver:stock expires" in grown.start_local_node().succeed()

    age(certs / "client.shop.pem", certs, -40)
    grown.call(first, "certs revoke client:shop")
    assert len(json.loads(grown.call(first, "certs renew -o json").stdout)["issued"]) == 2
    assert not warnings(grown, "host1", "certificate")
    age(certs / "client.local.pem", certs, 10, index=1)
    assert warnings(grown, "host1", "certificate") == {"authority"}
    assert "raftcoord certs rotate" in grown.call(first, "status").stdout


def test_running_program_warns_of_expiry_daily(
    grown: Hosts, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_ms = keyring.wall_ms()
    with grown.client() as client:
        client.admin.nodes()
        for days, count in ((300, 0), (340, 1), (340.5, 1), (342, 2)):
            monkeypatch.setattr(keyring, "wall_ms", lambda days=days: now_ms + days * 86_400_000)
            with client.transaction():
                assert caplog.text.count("client:shop expires") == count
        monkeypatch.setattr(keyring, "wall_ms", lambda: now_ms + 3640 * 86_400_000)
        with client.transaction():
            assert "authority expires" in caplog.text
            assert "node:n2 connected with" in caplog.text


@pytest.mark.nightly
def test_revocation_reports_nodes_it_missed(grown: Hosts) -> None:
    first = grown.directory("host1")
    grown.call(first, "certs issue --token observer:grafana")
    for host in HOSTS[1:]:
        shutil.copy(first / "certs/tokens", grown.directory(host) / "certs")
    with grown.client() as shop, grown.client(first / "certs/observer.grafana.token") as grafana:

        def accepted() -> list[list[str]]:
            return [
                [name for name, its in each.admin.nodes().items() if isinstance(its, dict)] for each in (shop, grafana)
            ]

        until(lambda: accepted() == [["n1", "n2", "n3"]] * 2, "the nodes read the token without a signal")
        grown.power_off("host3")
        done = json.loads(grown.call(first, "certs revoke client:shop observer:grafana -o json").stdout)
        assert done == {"revoked": 2, "lacking": ["n3"]}
        grown.call(grown.directory("host3"), "node start n3")
        until(lambda: accepted() == [["n3"]] * 2, "the other nodes refuse both")
        assert warnings(grown, "host2", "revocations") == {"node n3"}

        (first / "certs/revoked").write_text("")  # as in an older backup of the authority
        shutil.copy(grown.directory("host3") / "certs/tokens", first / "certs")
        assert "client.shop" not in grown.call(first, "certs renew --all").stdout
        assert "every node has all" in grown.call(first, "certs revoke --resend").stdout
        until(lambda: accepted() == [[], []], "all nodes refuse both")
    assert "client:shop" in (grown.directory("host3") / "certs/revoked").read_text()


def test_node_invite_does_not_reuse_name_of_removed_node(grown: Hosts) -> None:
    first = grown.directory("host1")
    assert grown.call(first, "node remove n3 -y").code == 0
    grown.power_off("host3")
    assert "remove it from RAFTCOORD_URL" in grown.start("host2", f"{WITH_URL} raftcoord status").output()
    (first / "certs/issued").write_text("")  # as with an older copy
    assert "raftcoord certs rotate" in grown.call(first, "certs revoke node:n3").stdout
    assert "waiting for node n4" in grown.call(first, "node invite --minutes 0.01").stderr


@pytest.mark.nightly
def test_usage_errors_name_program(grown: Hosts) -> None:
    assert "see raftcoord status" in grown.start("host2", "raftcoord status --bogus").output()
    assert "see manage.py raftcoord job" in grown.start("host2", "python manage.py raftcoord job --bogus").output()
    assert "none is compared" in grown.call(grown.directory("host2"), "doctor --audit").stderr
