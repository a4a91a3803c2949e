"""The chart renders consistent objects, and its hook protects the authority and the ledger."""

from __future__ import annotations

import base64
import copy
import runpy
import subprocess
import tempfile
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml

from raftcoord.config import Config
from tests.deploy.files import CHART, CONTAINERFILE, DEPLOY
from tests.deploy.sandbox import output_of, skip_without
from tests.support.paths import ROOT

HOOK = runpy.run_path(str(CHART / "files" / "prepare.py"))
ALERTS = ROOT / "docs" / "monitoring" / "alerts.yml"
EVERYTHING = ("-f", str(DEPLOY / "shop" / "values.yaml"), "--set", "prometheus.podMonitor=true")


def render(*options: str) -> dict[str, Any]:
    """Return the chart's objects, keyed by KIND/NAME."""
    skip_without("helm")
    objects = yaml.safe_load_all(output_of(["helm", "template", "raftcoord", CHART, *options]))
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in objects if each}


def test_chart_has_this_version() -> None:
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert chart["version"] == chart["appVersion"] == version


def test_chart_passes_strict_lint() -> None:
    skip_without("helm")
    output_of(["helm", "lint", "--strict", CHART])
    output_of(["helm", "lint", "--strict", CHART, *EVERYTHING])


@pytest.mark.parametrize(
    "value", ["replica=5", "replicas=4", "settings.tls=x", "repair=restore", "tls.issuerRef.name=a,tls.generation=2"]
)
def test_invalid_values_are_refused(value: str) -> None:
    skip_without("helm")
    assert subprocess.run(["helm", "template", CHART, "--set", value], capture_output=True, check=False).returncode


@pytest.mark.parametrize("options", [["--is-upgrade"], ["--set", "found=false"], ["--set", "backup.existingClaim=a"]])
def test_only_first_installation_founds(options: list[str]) -> None:
    assert "Job/raftcoord-found" not in render(*options)


def test_founding_job_expires() -> None:
    (container,) = render()["Job/raftcoord-found"]["spec"]["template"]["spec"]["containers"]
    assert "creates no ledger" in output_of(container["command"], EXPIRES="1")


@pytest.mark.parametrize(("files", "founds"), [(["lost+found"], True), (["ledger-20261231T001700Z"], False)])
def test_founding_job_does_nothing_next_to_backups(files: list[str], founds: bool, tmp_path: Path) -> None:
    (container,) = render()["Job/raftcoord-found"]["spec"]["template"]["spec"]["containers"]
    for name in files:
        (tmp_path / name).touch()
    script = container["command"][-1].replace("/var/lib/raftcoord-backups", str(tmp_path)).replace("exec ", "echo ")
    assert ("raftcoord found" in output_of(["sh", "-ec", f"EXPIRES={2**40}\n{script}"])) == founds


def test_repair_can_be_rendered_without_a_release() -> None:
    assert any("repair" in name for name in render("--set", "repair=restore,found=false"))


def test_scaling_changes_no_running_node() -> None:
    three, five = render(), render("--set", "replicas=5")
    assert three["StatefulSet/raftcoord"]["spec"]["template"] == five["StatefulSet/raftcoord"]["spec"]["template"]
    files = [each["ConfigMap/raftcoord"]["data"] for each in (three, five)]
    assert [len(Config.parse(each.pop("cluster.yaml"), Path("cluster.yaml")).nodes) for each in files] == [3, 5]
    assert files[0] == files[1]


def test_network_policy_admits_only_labelled_pods() -> None:
    objects = render("--is-upgrade", *EVERYTHING)
    shop = [each for path in DEPLOY.glob("shop/manifests/*") for each in yaml.safe_load_all(path.read_text())]

    def open_ports(labels: dict[str, str]) -> set[int]:
        return {
            port["port"]
            for rule in objects["NetworkPolicy/raftcoord"]["spec"]["ingress"]
            for peer in rule["from"]
            if "podSelector" in peer and peer["podSelector"]["matchLabels"].items() <= labels.items()
            for port in rule["ports"]
        }

    assert not open_ports({})
    for each in (*objects.values(), *shop):
        if pod := each.get("spec", {}).get("template"):
            expected = {7401, 7501, 7601} if each["kind"] == "StatefulSet" else {7501, 7601}
            assert open_ports(pod["metadata"]["labels"]) == expected
            assert "USER {runAsUser}:{runAsGroup}\n".format(**pod["spec"]["securityContext"]) in CONTAINERFILE


def test_issuer_replaces_the_charts_authority() -> None:
    objects = render(*EVERYTHING, "--set", "tls.issuerRef.name=ca")
    assert "Role/raftcoord-prepare" not in objects
    assert objects["Certificate/raftcoord-tls-node-2"]["spec"]["uris"] == ["raftcoord://shop/node/raftcoord-2"]
    *names, _, _ = render(*EVERYTHING)["Role/raftcoord-prepare"]["rules"][1]["resourceNames"]
    assert {each["spec"]["secretName"] for each in objects.values() if each["kind"] == "Certificate"} == set(names)


def test_prometheus_rule_has_the_shipped_alerts() -> None:
    objects = render("--set-file", f"prometheus.rules={ALERTS}")
    assert objects["PrometheusRule/raftcoord"]["spec"] == yaml.safe_load(ALERTS.read_text())


def test_objects_match_kubernetes_schemas() -> None:
    """scripts/nightly installs the schemas, which are large."""
    schemas = pytest.importorskip("kubernetes_validate", reason="pip install kubernetes-validate brings the schemas")
    for each in render("-f", str(DEPLOY / "shop" / "values.yaml")).values():
        schemas.validate(each, schemas.latest_version(), strict=True)


# -- the hook -----------------------------------------------------------------------------------------------------


def status(count: int, leader: int | None, applied: dict[int, int]) -> dict[str, Any]:
    """Return the status of ``count`` members, of which those in ``applied`` are running with their ledger."""
    members = [{"name": f"r-{number}", "voter": True} for number in range(count)]
    peers = {f"r-{number}": {"up": number in applied} for number in range(count)}
    nodes = [{"name": f"r-{n}", "members": members, "peers": peers, "applied_index": i} for n, i in applied.items()]
    return {"leader": None if leader is None else f"r-{leader}", "nodes": nodes}


@pytest.mark.parametrize(
    ("values", "found", "refusal"),
    [
        ({}, status(3, 0, {0: 9, 1: 9, 2: 9}), ""),
        ({}, status(3, 0, {0: 9, 1: 9}), ""),
        ({}, status(3, 0, {0: 9, 2: 9}), "down: r-1"),
        ({}, status(3, None, {0: 9}), ""),
        ({"replicas": 5}, status(5, 0, {0: 9, 2: 9, 3: 9, 4: 9}), ""),
        ({"replicas": 5}, status(5, 0, {0: 9, 3: 9, 4: 9}), "down: r-1, r-2"),
        ({}, status(5, 0, dict.fromkeys(range(5), 9)), "node remove` for r-3, r-4"),
        ({"repair": "restore"}, status(3, None, {}), ""),
        ({"repair": "restore"}, status(3, None, {1: 9}), "repair=recover,repairNode=1"),
        ({"repair": "recover"}, status(3, 0, {0: 9, 1: 9}), "has a leader"),
        ({"repair": "recover", "replicas": 5}, status(5, None, {0: 8, 3: 9}), "repairNode=3"),
        ({"repair": "recover", "replicas": 5}, status(5, None, {0: 9, 3: 9}), ""),
    ],
)
def test_hook_refuses_unsafe_changes(values: dict[str, Any], found: dict[str, Any], refusal: str) -> None:
    plan = {"release": "r", "replicas": 3, "repair": "", "repairNode": 0, **values}
    if refusal:
        with pytest.raises(SystemExit, match=refusal):
            HOOK["check_change"](plan, found)
    else:
        HOOK["check_change"](plan, found)


@pytest.fixture
def secrets() -> dict[str, Any]:
    return {}


@pytest.fixture
def issue(secrets: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> Callable[..., dict[str, Any]]:
    """A function that runs the hook against ``secrets``, and returns a copy of their data."""

    def request(method: str, name: str = "", body: Any = None) -> Any:
        if method != "GET":
            secrets[body["metadata"]["name"]] = body | {"metadata": body["metadata"] | {"resourceVersion": "1"}}
        return copy.deepcopy(secrets.get(name))

    def run(**values: Any) -> dict[str, Any]:
        wanted = {"own": {"principal": "client:a", "hosts": []}}
        plan = {"release": "r", "cluster": "shop", "generation": 1, "revoke": [], "certificates": wanted, **values}
        with tempfile.TemporaryDirectory() as directory:
            HOOK["issue_certificates"](plan, Path(directory))
        return {name: dict(each["data"]) for name, each in secrets.items()}

    monkeypatch.setitem(HOOK["store"].__globals__, "request", request)
    return run


def test_hook_keeps_the_authority_and_renews_on_request(issue: Callable[..., dict[str, Any]]) -> None:
    first = issue()
    assert issue() == first
    renewed = issue(generation=2, revoke=["client:a"])
    assert renewed["r-authority"]["authority.pem"] == first["r-authority"]["authority.pem"]
    assert renewed["own"]["tls.key"] != first["own"]["tls.key"]
    assert not renewed["own"]["revoked"]
    assert base64.b64decode(issue(revoke=["client:a"])["own"]["revoked"]).count(b"client:a") == 1
    with pytest.raises(SystemExit, match="another cluster"):
        issue(cluster="other")


@pytest.mark.parametrize("name", ["own", "r-certs"])
def test_hook_creates_no_second_authority(name: str, secrets: dict[str, Any], issue: Callable[..., object]) -> None:
    secrets[name] = {"data": {}}
    with pytest.raises(SystemExit, match="r-authority is missing"):
        issue()
    assert list(secrets) == [name]
