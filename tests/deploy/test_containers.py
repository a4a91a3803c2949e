"""The image and manifests in docs/deploy are valid, and consistent with raftcoord and with each other."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml

from raftcoord.config import Address, Config
from raftcoord.node.health import check_node
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.processes.ports import find_free_ports
from tests.deploy.files import CONTAINERFILE, HEALTH_CHECK, IMAGE_ENVIRONMENT, MANIFESTS
from tests.support.shell import raftcoord
from tests.tls.world import with_certificates

OBJECTS: dict[str, Any] = {
    each["kind"]: each for each in yaml.safe_load_all((MANIFESTS / "raftcoord.yaml").read_text())
}
PODS = OBJECTS["StatefulSet"]["spec"]["template"]["spec"]
(NODE,) = PODS["containers"]


def test_pod_names_and_ports_match_cluster_yaml() -> None:
    config = Config.load(MANIFESTS / "cluster.yaml")
    stateful, service = OBJECTS["StatefulSet"], OBJECTS["Service"]
    name = stateful["metadata"]["name"]
    assert [node.name for node in config.nodes] == [
        f"{name}-{number}" for number in range(stateful["spec"]["replicas"])
    ]
    assert stateful["spec"]["serviceName"] == service["metadata"]["name"]
    ports = {port["name"]: port["containerPort"] for port in NODE["ports"]}
    assert ports == {port["name"]: port["port"] for port in service["spec"]["ports"]}
    for node in config.nodes:
        assert node.http is not None
        addresses = {"peer": node.peer, "client": node.client, "http": node.http}
        assert {what: address.port for what, address in addresses.items()} == ports
        assert {address.host for address in addresses.values()} == {f"{node.name}.{service['metadata']['name']}"}
        assert node.listens_at(node.peer).everywhere


def test_pod_mounts_match_image_paths() -> None:
    config = Config.load(MANIFESTS / "cluster.yaml")
    mounted = {mount["name"]: mount for mount in NODE["volumeMounts"]}
    configuration = Path(IMAGE_ENVIRONMENT["RAFTCOORD_CONFIG"])
    assert mounted["config"]["mountPath"] == str(configuration)
    assert mounted["data"]["mountPath"] == str(config.data_dir)
    assert f"VOLUME {config.data_dir}\n" in CONTAINERFILE
    assert config.tls is not None
    assert mounted["certs"]["mountPath"] == str(configuration.parent / config.tls.relative_to(MANIFESTS))
    assert {volume["name"] for volume in PODS["volumes"]} | {"data"} == set(mounted)


def test_pod_mounts_only_own_key_and_credential_lists() -> None:
    secrets = {volume["name"]: volume["secret"] for volume in PODS["volumes"] if "secret" in volume}
    key, lists = (mount for mount in NODE["volumeMounts"] if mount["name"] in secrets)
    assert key["subPathExpr"] == "node.$(NODE).pem"
    assert [item["key"] for item in secrets[lists["name"]]["items"]] == ["revoked", "tokens"]
    assert not {"subPath", "subPathExpr"} & lists.keys(), "such a mount receives no updates"


def open_ports(labels: dict[str, str]) -> set[int]:
    """Return the node ports that the network policy opens to a same-namespace pod with ``labels``."""
    policy = next(yaml.safe_load_all((MANIFESTS / "network-policy.yaml").read_text()))["spec"]
    assert policy["podSelector"]["matchLabels"] == OBJECTS["Service"]["spec"]["selector"]
    return {
        port["port"]
        for rule in policy["ingress"]
        for peer in rule["from"]
        if "podSelector" in peer and peer["podSelector"]["matchLabels"].items() <= labels.items()
        for port in rule["ports"]
    }


def test_network_policy_blocks_unlabelled_pods() -> None:
    assert open_ports(OBJECTS["Service"]["spec"]["selector"]) == {port["containerPort"] for port in NODE["ports"]}
    assert not open_ports({})


def test_selectors_match_pod_labels() -> None:
    labels = OBJECTS["StatefulSet"]["spec"]["template"]["metadata"]["labels"]
    (apart,) = PODS["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    (spread,) = PODS["topologySpreadConstraints"]
    selectors = [OBJECTS[kind]["spec"]["selector"] for kind in ("StatefulSet", "PodDisruptionBudget")]
    selectors += [apart["labelSelector"], spread["labelSelector"]]
    assert [selector["matchLabels"] for selector in selectors] == [labels] * len(selectors)
    assert OBJECTS["Service"]["spec"]["selector"] == labels


def test_image_and_pods_use_same_non_root_user() -> None:
    user = PODS["securityContext"]["runAsUser"]
    assert f"USER {user}:{PODS['securityContext']['runAsGroup']}\n" in CONTAINERFILE
    assert user > 0


def test_manifests_match_kubernetes_schemas() -> None:
    """scripts/nightly installs the schemas, which are large."""
    schemas = pytest.importorskip("kubernetes_validate", reason="pip install kubernetes-validate brings the schemas")
    if shutil.which("kubectl") is None:
        pytest.skip("there is no kubectl here")
    done = subprocess.run(["kubectl", "kustomize", str(MANIFESTS)], capture_output=True, text=True, check=True)
    made = list(yaml.safe_load_all(done.stdout))
    assert {each["kind"] for each in made} == {
        "ConfigMap",
        "CronJob",
        "Deployment",
        "NetworkPolicy",
        "PersistentVolumeClaim",
        *OBJECTS,
    }
    for each in made:
        schemas.validate(each, schemas.latest_version(), strict=True)


@pytest.mark.parametrize("name", ["resolver", "web", "worker", "operator"])
def test_client_pods_are_not_selected_as_nodes(name: str) -> None:
    assert f"{name}.yaml" in yaml.safe_load((MANIFESTS / "kustomization.yaml").read_text())["resources"]
    *_, deployment = yaml.safe_load_all((MANIFESTS / f"{name}.yaml").read_text())
    labels = deployment["spec"]["template"]["metadata"]["labels"]
    assert open_ports(labels) == {7501, 7601}
    assert not OBJECTS["Service"]["spec"]["selector"].items() <= labels.items()


def test_statefulset_uses_on_delete_updates() -> None:
    assert OBJECTS["StatefulSet"]["spec"]["updateStrategy"] == {"type": "OnDelete"}


@pytest.mark.nightly
@pytest.mark.cluster
def test_image_health_check_detects_paused_node(tmp_path: Path) -> None:
    made = with_certificates(tmp_path, 1)
    port, unused = find_free_ports(2)
    proxy = f"http://127.0.0.1:{unused}"  # containers inherit the host's proxy, which cannot reach the node
    (node,) = made.nodes
    config = replace(made, nodes=(replace(node, http=Address("127.0.0.1", port)),))
    assert config.path is not None
    config.path.write_text(config.to_yaml())

    def is_healthy() -> bool:
        environment = {**os.environ, "RAFTCOORD_LIVEZ": f"https://127.0.0.1:{port}/livez", "https_proxy": proxy}
        return (
            subprocess.run(
                [sys.executable, *HEALTH_CHECK[1:]], env=environment, capture_output=True, check=False
            ).returncode
            == 0
        )

    cluster = LocalCluster(config, throwaway=True)
    cluster.start("n1")
    try:
        assert is_healthy()
        cluster.pause("n1")
        assert not is_healthy()
    finally:
        cluster.kill("n1")


@pytest.mark.cluster
@pytest.mark.parametrize("options", [[], ["--http"]], ids=["client port", "http port"])
def test_health_check_uses_configured_ports(options: list[str], tmp_path: Path) -> None:
    file = ["-c", str(tmp_path / "cluster.yaml")]
    assert raftcoord("init", "--nodes", "1", *options, *file).code == 0
    cluster = LocalCluster(Config.load(tmp_path), throwaway=True)
    cluster.start("n1")
    try:
        check_node(["n1", *file])
    finally:
        cluster.kill("n1")
    with pytest.raises(OSError, match="refused"):
        check_node(["n1", *file])


STARTING = """
import sys, time
from raftcoord.node import main

def read(*given, **more):
    print("reading", flush=True)
    for _ in range(12_000):  # a signal that arrives just before a sleep is handled only after it
        time.sleep(0.05)

main.NodeDb.open = read
sys.exit(main.main(sys.argv[1:]))
"""


def test_node_as_pid_1_handles_sigterm_during_startup(tmp_path: Path) -> None:
    """PID 1 ignores signals that have no handler, and loading a large ledger takes minutes."""
    own = ["unshare", "--pid", "--fork", "--kill-child"]
    if shutil.which("unshare") is None or subprocess.run([*own, "true"], capture_output=True, check=False).returncode:
        pytest.skip("only root makes processes of their own here, with unshare of util-linux")
    config = write_local_config(tmp_path).path
    with subprocess.Popen([*own, sys.executable, "-c", STARTING, str(config), "n1"], stdout=subprocess.PIPE) as outer:
        try:
            assert outer.stdout is not None
            assert outer.stdout.readline() == b"reading\n"
            (first,) = Path(f"/proc/{outer.pid}/task/{outer.pid}/children").read_text().split()
            os.kill(int(first), signal.SIGTERM)
            assert outer.wait(20) == 128 + signal.SIGTERM
        finally:
            outer.kill()
