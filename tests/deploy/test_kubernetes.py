"""The Kubernetes deployment works with the documented commands."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.deploy.application import Application, http_status, readable_keys
from tests.deploy.files import MANIFESTS, documented_commands
from tests.deploy.kubernetes import BAD_TAG, Kubernetes
from tests.deploy.sandbox import Site
from tests.support.until import until

pytestmark = [pytest.mark.nightly, pytest.mark.cluster]

NODES = ["raftcoord-0", "raftcoord-1", "raftcoord-2"]


@pytest.fixture
def directory(site: Site, application: Application) -> Path:
    copy = site.copy(MANIFESTS)
    application.write_secrets(copy, **application.start_postgresql())
    return copy


@pytest.fixture
def cluster(site: Site, application: Application, directory: Path) -> Kubernetes:
    cluster = Kubernetes(site, application.code)
    cluster.script(directory, "\n".join(documented_commands("Kubernetes")[1:]))
    cluster.wait(lambda: len(cluster.ready) == 10, "the nodes, resolvers, workers, web pods and operator are ready")
    return cluster


def test_deployment_supports_recovery_backup_and_admin(
    cluster: Kubernetes, site: Site, application: Application
) -> None:
    operator, node = cluster.pod("raftcoord-operator"), cluster.pod("raftcoord-1")
    application.check_orders(cluster.pod("shop"))

    def back_up() -> None:
        cluster.kubectl("create", "job", "backup-1", "--from=cronjob/raftcoord-backup")
        cluster.wait(lambda: cluster.pod("backup-1").process.poll() is not None, "the backup job ends")
        assert cluster.pod("backup-1").process.returncode == 0, cluster.pod("backup-1").log.read_text()

    application.check_backup(site.volume("raftcoord-backups"), back_up)
    node.run("raftcoord", "status")
    until(lambda: node.run("raftcoord", "doctor"), "the doctor finds no error")
    operator.run("raftcoord", "node", "remove", "raftcoord-2", "--yes")  # needs the role operator


def test_credentials_change_without_a_restart(cluster: Kubernetes, site: Site, directory: Path) -> None:
    def statuses(file: str) -> list[int]:
        return [http_status(site.address(f"{n}.raftcoord"), "/metrics", directory / "certs" / file) for n in NODES]

    for name in NODES:
        assert readable_keys(cluster.pod(name)) == {(directory / "certs" / f"node.{name}.pem").read_text()}
    pids = [cluster.pod(name).pid for name in NODES]
    cluster.script(directory, "raftcoord certs issue client:a; raftcoord certs issue --token observer:b; ./apply-certs")
    until(lambda: statuses("client.a.pem") == statuses("observer.b.token") == [200] * 3, "both are accepted")
    cluster.kubectl("get", "secret", "raftcoord-client-a")

    cluster.script(directory, "raftcoord certs revoke client:a; raftcoord certs issue --days 5 node:raftcoord-1")
    cluster.script(directory.parent, "kubernetes/apply-certs -n default")
    until(lambda: statuses("client.a.pem") == [401] * 3, "the certificate is refused")
    rows = json.loads(cluster.pod("raftcoord-0").run("raftcoord", "doctor", "-o", "json"))["rows"]
    expiring = [row["subject"] for row in rows if (row["check"], row["verdict"]) == ("certificate", "warning")]
    assert expiring == ["node raftcoord-1"]
    assert [cluster.pod(name).pid for name in NODES] == pids

    cluster.kubectl("set", "image", "statefulset/raftcoord", f"node=raftcoord:{BAD_TAG}")
    cluster.script(directory, "raftcoord certs revoke observer:b; kubectl delete pod raftcoord-0")
    cluster.wait(lambda: "raftcoord-0" not in cluster.ready, "a node is down")
    assert "not reloaded: pod/raftcoord-0." in cluster.script(directory, "WAIT_S=10 ./apply-certs", code=1)
    assert statuses("observer.b.token") == [0, 401, 401]


def test_rolling_restart_halts_until_bad_image_is_fixed(cluster: Kubernetes, directory: Path) -> None:
    set_tag = "kubectl set image statefulset/raftcoord node=raftcoord:"
    cluster.fewest_ready_nodes = 3
    for _ in range(2):  # a repeat must not stop a second node
        cluster.script(directory, f"{set_tag}{BAD_TAG}; timeout 15 ./restart", code=124)
        assert [name in cluster.ready for name in NODES] == [True, True, False]
    output = cluster.script(directory, f"{set_tag}corrected; timeout 120 ./restart -n default")
    assert [cluster.ready[name] for name in NODES] == ["raftcoord:corrected"] * 3
    assert output.count(" deleted") == 3
    assert cluster.fewest_ready_nodes == 2
