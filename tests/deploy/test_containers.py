"""The image and the manifests of docs/deploy agree with raftcoord and each other, and Kubernetes would take them."""

from __future__ import annotations

import json
import os
import re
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
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.processes.ports import free_ports
from tests.support.paths import ROOT
from tests.tls.world import with_certificates

DEPLOY = ROOT / "docs" / "deploy"
MANIFESTS = DEPLOY / "kubernetes"
CONTAINERFILE = (DEPLOY / "Containerfile").read_text()
OBJECTS: dict[str, Any] = {
    each["kind"]: each for each in yaml.safe_load_all((MANIFESTS / "raftcoord.yaml").read_text())
}
PODS = OBJECTS["StatefulSet"]["spec"]["template"]["spec"]
(NODE,) = PODS["containers"]


def variable(name: str) -> str:
    """What the image sets in the environment."""
    found = re.search(rf"\b{name}=(\S+)", CONTAINERFILE)
    assert found is not None
    return found[1]


def test_each_pod_is_a_node_that_the_others_find_by_name() -> None:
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


def test_a_pod_finds_its_files_where_the_image_looks_for_them() -> None:
    config = Config.load(MANIFESTS / "cluster.yaml")
    mounted = {mount["name"]: mount for mount in NODE["volumeMounts"]}
    configuration = Path(variable("RAFTCOORD_CONFIG"))
    assert mounted["config"]["mountPath"] == str(configuration)
    assert mounted["data"]["mountPath"] == str(config.data_dir)
    assert f"VOLUME {config.data_dir}\n" in CONTAINERFILE
    assert config.tls is not None
    assert mounted["certs"]["mountPath"] == str(configuration.parent / config.tls.relative_to(MANIFESTS))
    (certs,) = (volume["secret"] for volume in PODS["volumes"] if volume["name"] == "certs")
    assert [item["path"] for item in certs["items"]] == [f"{n.name}/node.{n.name}.pem" for n in config.nodes]
    assert {volume["name"] for volume in PODS["volumes"]} | {"data"} == set(mounted)


def test_selectors_match_the_labels_of_the_pods() -> None:
    labels = OBJECTS["StatefulSet"]["spec"]["template"]["metadata"]["labels"]
    (apart,) = PODS["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    (spread,) = PODS["topologySpreadConstraints"]
    selectors = [OBJECTS[kind]["spec"]["selector"] for kind in ("StatefulSet", "PodDisruptionBudget")]
    selectors += [apart["labelSelector"], spread["labelSelector"]]
    assert [selector["matchLabels"] for selector in selectors] == [labels] * len(selectors)
    assert OBJECTS["Service"]["spec"]["selector"] == labels


def test_the_image_and_the_pods_have_the_same_user_who_is_not_root() -> None:
    user = PODS["securityContext"]["runAsUser"]
    assert f"USER {user}:{PODS['securityContext']['runAsGroup']}\n" in CONTAINERFILE
    assert user > 0


def test_kubernetes_takes_the_manifests() -> None:
    """scripts/nightly installs the schemas, which are large."""
    schemas = pytest.importorskip("kubernetes_validate", reason="pip install kubernetes-validate brings the schemas")
    if shutil.which("kubectl") is None:
        pytest.skip("there is no kubectl here")
    done = subprocess.run(["kubectl", "kustomize", str(MANIFESTS)], capture_output=True, text=True, check=True)
    made = list(yaml.safe_load_all(done.stdout))
    assert {each["kind"] for each in made} == {"ConfigMap", *OBJECTS}
    for each in made:
        schemas.validate(each, schemas.latest_version(), strict=True)


KUBECTL = f"""#!{sys.executable}
import re, sys
from pathlib import Path

pods, given = Path(__file__).with_name("pods"), " ".join(sys.argv[1:])
if "get statefulset raftcoord" in given:
    print(3)
    sys.exit()
pod = pods / re.search("raftcoord-[0-9]", given)[0]
state = pod.read_text()
if " delete pod " in given:
    others = " ".join(each.read_text() for each in sorted(pods.iterdir()))
    print(pod.name, "while", others)
    pod.write_text("missing")
elif state != "ready":
    pod.write_text("ready" if state == "starting" else "starting")
    sys.exit(1)
"""
"""Stands for kubectl. The pods are files that hold their state: a deleted one is missing, then starting, then ready."""


def test_a_pod_is_restarted_only_while_all_pods_are_ready(tmp_path: Path) -> None:
    """The first one is not ready at first: nothing may be stopped then."""
    (tmp_path / "pods").mkdir()
    for number, state in enumerate(("starting", "ready", "ready")):
        (tmp_path / "pods" / f"raftcoord-{number}").write_text(state)
    for name, text in (("kubectl", KUBECTL), ("sleep", "#!/bin/sh\n")):
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    found = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}", "KUBECONFIG": str(tmp_path / "none")}
    done = subprocess.run(
        [MANIFESTS / "restart", "-n", "shop"], env=found, check=True, timeout=60, capture_output=True, text=True
    )
    assert done.stdout.splitlines() == [f"raftcoord-{number} while ready ready ready" for number in (2, 1, 0)]
    assert OBJECTS["StatefulSet"]["spec"]["updateStrategy"] == {"type": "OnDelete"}


@pytest.mark.cluster
@pytest.mark.slow("the health check waits for a node that is paused")
def test_the_health_check_of_the_image_knows_a_node_that_answers(tmp_path: Path) -> None:
    found = re.search(r"^HEALTHCHECK .* CMD (\[.*?\])$", CONTAINERFILE.replace("\\\n", ""), re.MULTILINE)
    assert found is not None
    made = with_certificates(tmp_path, 1)
    port, unused = free_ports(2)
    proxy = f"http://127.0.0.1:{unused}"  # a container gets that of its host, which cannot reach the node
    (node,) = made.nodes
    config = replace(made, nodes=(replace(node, http=Address("127.0.0.1", port)),))
    assert config.path is not None
    config.path.write_text(config.to_yaml())

    def is_healthy() -> bool:
        environment = {**os.environ, "RAFTCOORD_LIVEZ": f"https://127.0.0.1:{port}/livez", "https_proxy": proxy}
        return subprocess.run(json.loads(found[1]), env=environment, capture_output=True, check=False).returncode == 0

    cluster = LocalCluster(config, throwaway=True)
    cluster.start("n1")
    try:
        assert is_healthy()
        cluster.pause("n1")
        assert not is_healthy()
    finally:
        cluster.kill("n1")


STARTING = """
import sys, time
from raftcoord.node import main

def read(*given, **more):
    print("reading", flush=True)
    time.sleep(600)

main.NodeDb.open = read
sys.exit(main.main(sys.argv[1:]))
"""


def test_the_first_process_of_a_container_can_be_stopped_while_it_starts(tmp_path: Path) -> None:
    """The system ignores a signal to it for which there is no handler. To read a large ledger takes minutes."""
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
