"""The chart renders consistent objects, and its hook protects the authority and the ledger."""

import base64
import copy
import json
import re
import runpy
import shutil
import subprocess
import tempfile
import tomllib
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import yaml

from raftcoord.config import Config
from tests.deploy.files import CHART, CONTAINERFILE, DEPLOY, unpack_previous_chart
from tests.deploy.rendering import pod_specs, render_chart
from tests.deploy.sandbox import PATH, output_of, skip_without
from tests.support.paths import ROOT

HOOK = runpy.run_path(str(CHART / "files" / "prepare.py"))
ALERTS = ROOT / "docs" / "monitoring" / "alerts.yml"
UPGRADE = ("--is-upgrade", "--set", "backup.store=true")
EVERYTHING = ("-f", str(DEPLOY / "shop" / "values.yaml"), "--set", "prometheus.podMonitor=true")


@cache
def render(*options: str) -> dict[str, Any]:
    """Return the chart's objects, keyed by KIND/NAME."""
    return render_chart("raftcoord", CHART, *options)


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


def render_plan(*options: str) -> Any:
    return json.loads(pod_specs(render(*options))["Job/raftcoord-prepare"]["containers"][0]["env"][0]["value"])


@pytest.mark.parametrize("value", ["found=false", "backup.existingClaim=a", "repair=restore", "backup.store=false"])
def test_values_forbid_founding(value: str) -> None:
    assert render_plan()["found"]
    assert not render_plan(*UPGRADE, "--set", value)["found"]


def test_repeated_installation_has_the_same_objects() -> None:
    assert render("--set", "backup.store=true") == render(*UPGRADE)


@pytest.mark.parametrize(
    ("values", "config_map", "has_store"),
    [
        ("found=false", "r.raftcoord.founding", True),
        ("backup.existingClaim=a", "r-backup-scripts", True),
        ("backup.store=false", "r.raftcoord.founding", False),
        ("backup.store=true", "r", True),
        ("backup.store=null", "r", False),  # as with --reuse-values
    ],
)
def test_only_its_value_adds_or_removes_the_store(values: str, config_map: str, has_store: bool) -> None:
    objects = render_chart("r", CHART, "--set", values, existing=["secrets/r-tls-node-0", f"configmaps/{config_map}"])
    assert ("Deployment/r-backups" in objects) == has_store


def test_no_pod_mounts_two_claims() -> None:
    for pod in pod_specs(render(*UPGRADE, "--set", "repair=restore")).values():
        assert sum("persistentVolumeClaim" in each for each in pod["volumes"]) <= 1


def test_hook_detects_restarts() -> None:
    running = render()["StatefulSet/raftcoord"]
    assert not HOOK["restarts_nodes"](render_plan("--set", "tls.revoke={client:a},tls.generation=2"), running)
    assert HOOK["restarts_nodes"](render_plan("--set", "settings.retention_hours=9"), running)


@pytest.mark.parametrize(("edited", "restarts"), [("f:spec", True), ("f:metadata", False)])
def test_hook_detects_manual_edits(edited: str, restarts: bool) -> None:
    """`kubectl set resources` edits the spec. `kubectl rollout restart` adds an annotation, which an upgrade keeps."""
    running = copy.deepcopy(render()["StatefulSet/raftcoord"])
    running["metadata"]["managedFields"] = [
        {"manager": manager, "fieldsV1": {"f:spec": {"f:template": {part: {}}}}}
        for manager, part in {"helm": "f:spec", "kubectl": edited}.items()
    ]
    assert HOOK["restarts_nodes"](render_plan(), running) == restarts


def test_site_policy_comes_from_values() -> None:
    values = "podSecurityContext=null,podAntiAffinityPreset=soft,backup.accessModes={ReadWriteMany},backup.className=a"
    objects = render("--set", values, "--set-json", "image.tag=20261231")
    pods, claim = pod_specs(objects), objects["PersistentVolumeClaim/raftcoord-backups"]["spec"]
    assert (claim["accessModes"], claim["storageClassName"]) == (["ReadWriteMany"], "a")
    (rule,) = pods["StatefulSet/raftcoord"]["affinity"]["podAntiAffinity"]
    assert rule == "preferredDuringSchedulingIgnoredDuringExecution"
    for pod in pods.values():
        assert pod["securityContext"].keys() == {"runAsNonRoot", "fsGroupChangePolicy", "seccompProfile"}
        assert pod["containers"][0]["image"] == "raftcoord:20261231"


def test_subchart_has_its_own_names(tmp_path: Path) -> None:
    skip_without("helm")
    shutil.copytree(CHART, tmp_path / "charts" / "raftcoord")
    (tmp_path / "Chart.yaml").write_text("{apiVersion: v2, name: shop, version: 1.0.0}")
    (tmp_path / "values.yaml").write_text("raftcoord: {enabled: true, podSecurityContext: {enabled: false}}")
    text = output_of(["helm", "template", "shop", tmp_path, "--set", "raftcoord.nameOverride=raftcoord"])
    assert all(each["metadata"]["name"].startswith("shop-raftcoord") for each in yaml.safe_load_all(text) if each)
    assert set(re.findall(r"app.kubernetes.io/name: (\w+-?\w*)", text)) == {"shop-raftcoord"}
    assert "runAsUser" not in text


def test_alias_keeps_the_founding_record(tmp_path: Path) -> None:
    skip_without("helm")
    shutil.copytree(CHART, tmp_path / "charts" / "raftcoord")
    dependency = "{name: raftcoord, version: '*', alias: ledger}"
    (tmp_path / "Chart.yaml").write_text(
        f"{{apiVersion: v2, name: shop, version: 1.0.0, dependencies: [{dependency}]}}"
    )
    text = output_of(["helm", "template", "shop", tmp_path])
    assert set(re.findall(r"shop\.\w+\.founding", text)) == {"shop.raftcoord.founding"}
    assert r"\"scope\":\"ledger.\"" in text
    assert not render_plan()["scope"]


def test_repair_can_be_rendered_without_a_release() -> None:
    assert any("repair" in name for name in render("--set", "repair=restore,found=false"))


def test_scaling_changes_no_running_node() -> None:
    three, five = render(), render("--set", "replicas=5")
    assert three["StatefulSet/raftcoord"]["spec"]["template"] == five["StatefulSet/raftcoord"]["spec"]["template"]
    files = [dict(each["ConfigMap/raftcoord"]["data"]) for each in (three, five)]
    assert [len(Config.parse(each.pop("cluster.yaml"), Path("cluster.yaml")).nodes) for each in files] == [3, 5]
    assert files[0] == files[1]


def test_network_policy_admits_only_labelled_pods() -> None:
    objects = render(*UPGRADE, *EVERYTHING)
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
    assert all("secrets" not in rule["resources"] for rule in objects["Role/raftcoord-prepare"]["rules"])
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


PLAN: dict[str, Any] = {"name": "r", "replicas": 3, "repair": "", "repairNode": 0, "pod": "new", "scope": ""}
PLAN |= {"release": "r", "found": True, "founding": "record", "claims": ["data"], "certificates": {"own": {}}}
PLAN |= {"store": True, "storeIsGuessed": False}
WAITING = {"nodes": [{"awaits_founding": True}] * 3}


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
        ({"repair": "restore"}, status(3, None, {1: 9}), "entry 9. The backups .*repair=recover,repairNode=1"),
        ({"repair": "recover"}, status(3, 0, {0: 9, 1: 9}), "has a leader"),
        ({"repair": "recover", "replicas": 5}, status(5, None, {0: 8, 3: 9}), "repairNode=3"),
        ({"repair": "recover", "replicas": 5}, status(5, None, {0: 9, 3: 9}), ""),
    ],
)
def test_hook_refuses_unsafe_changes(values: dict[str, Any], found: dict[str, Any], refusal: str) -> None:
    plan = PLAN | values
    if refusal:
        with pytest.raises(SystemExit, match=refusal):
            HOOK["check_change"](plan, found, None)
    else:
        HOOK["check_change"](plan, found, None)


def test_override_permits_one_change() -> None:
    degraded, running = status(3, 0, {0: 9, 2: 9}), {"metadata": {"uid": "a", "generation": 1}}
    with pytest.raises(SystemExit) as refusal:
        HOOK["check_change"](PLAN, degraded, running)
    plan = PLAN | {"skipCheck": re.findall("skipCheck=(.*?)`", str(refusal.value))[0]}
    HOOK["check_change"](plan, degraded, running)
    with pytest.raises(SystemExit, match="quorum"):
        HOOK["check_change"](plan | {"pod": "newer"}, degraded, running)
    with pytest.raises(SystemExit, match="quorum"):
        HOOK["check_change"](plan, degraded, {"metadata": {"uid": "a", "generation": 3}})


@pytest.fixture
def stored(monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The objects that the hook reads and writes, keyed by name."""
    stored: dict[str, Any] = {}

    def request(method: str, name: str = "", body: Any = None, kind: str = "") -> Any:
        if method != "GET":
            stored[body["metadata"]["name"]] = body | {"metadata": body["metadata"] | {"resourceVersion": "1"}}
        return copy.deepcopy(stored.get(name))

    monkeypatch.setitem(HOOK["store"].__globals__, "request", request)
    return stored


@pytest.mark.parametrize(
    ("created", "state"),
    [
        pytest.param({}, "pending", id="new"),
        pytest.param({"r-backups": 1, "data": 1}, "pending", id="applied together with the hook"),
        pytest.param({"data": 1}, "closed", id="earlier chart"),
        pytest.param({"r-tls-node-0": 1}, "closed", id="only the Secrets remain"),
        pytest.param({"data": 1, "r-backups": 2}, "closed", id="applied over an earlier chart"),
        pytest.param({"r-backups": 1, "data": 1, "r-tls-node-0": 1}, "closed", id="record deleted"),
    ],
)
def test_only_new_installation_may_found(created: dict[str, int], state: str, stored: dict[str, Any]) -> None:
    stored |= {name: {"metadata": {"creationTimestamp": at}} for name, at in created.items()}
    HOOK["update_record"](PLAN, {}, None)
    HOOK["update_record"](PLAN, WAITING, {"metadata": {"creationTimestamp": 0}})
    assert stored["record"]["data"]["state"] == state
    HOOK["update_record"](PLAN | {"found": False}, {}, None)
    HOOK["update_record"](PLAN, {}, None)
    assert stored["record"]["data"]["state"] == "closed"


@pytest.mark.parametrize(
    ("file", "found", "founds"),
    [("lost+found", WAITING, True), ("ledger-1", WAITING, False), ("lost+found", status(3, None, {1: 9}), False)],
)
@pytest.mark.usefixtures("stored")
def test_ledger_is_founded_at_most_once(
    file: str, found: dict[str, Any], founds: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(HOOK["store"].__globals__, "BACKUPS", tmp_path)
    monkeypatch.setitem(HOOK["store"].__globals__, "read_status", [WAITING, found].pop)
    (tmp_path / file).touch()
    HOOK["update_record"](PLAN, {}, None)
    assert HOOK["claim_founding"]("record") == founds
    (tmp_path / file).unlink()  # all volumes are lost, and the chart is installed again
    HOOK["update_record"](PLAN, {}, None)
    assert not HOOK["claim_founding"]("record")


@pytest.mark.parametrize("evidence", ["record", "r-tls-node-0"])
def test_hook_refuses_another_name(evidence: str, stored: dict[str, Any]) -> None:
    stored[evidence] = {"data": {"name": "r"}}
    with pytest.raises(SystemExit, match=r"Set raftcoord\.fullnameOverride=r$"):
        HOOK["update_record"](PLAN | {"name": "r-raftcoord", "scope": "raftcoord."}, {}, None)


def test_hook_refuses_to_remove_the_store_by_default(stored: dict[str, Any]) -> None:
    without = render_plan("--set", "found=false")
    HOOK["update_record"](without, {}, None)
    assert not stored  # with a record, the next upgrade would add the store
    HOOK["update_record"](render_plan(), {}, None)
    with pytest.raises(SystemExit, match=r"Set backup\.store=true"):
        HOOK["update_record"](without, {}, None)
    HOOK["update_record"](render_plan("--set", "found=false,backup.store=true"), {}, None)


def test_hook_needs_no_api_server_with_an_issuer_and_no_store(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PLAN", json.dumps(render_plan("--set", "found=false,tls.issuerRef.name=ca")))
    monkeypatch.delitem(HOOK["store"].__globals__, "request")
    HOOK["prepare"]()


@pytest.mark.cluster
@pytest.mark.usefixtures("client")
def test_hook_of_previous_chart_runs_on_this_release(
    stored: dict[str, Any], config: Config, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An operator can change the image alone, so that the chart's scripts are older than the package."""
    chart = unpack_previous_chart(tmp_path)
    hook = runpy.run_path(str(chart / "files" / "prepare.py"))
    monkeypatch.setitem(hook["store"].__globals__, "request", HOOK["store"].__globals__["request"])
    monkeypatch.setenv("PATH", PATH)
    job = pod_specs(render_chart("raftcoord", chart))["Job/raftcoord-prepare"]
    plan = json.loads(job["containers"][0]["env"][0]["value"])
    keys = []
    for changes in {}, {"generation": 2, "revoke": ["node:raftcoord-0"]}:
        monkeypatch.setenv("PLAN", json.dumps(plan | changes))
        hook["prepare"]()
        keys.append(stored["raftcoord-tls-node-0"]["data"]["tls.key"])
    assert keys[0] != keys[1]

    running = hook["read_status"]("-c", str(config.path))
    assert hook["has_ledger"](running)
    with pytest.raises(SystemExit, match="would stop members"):  # the node's name is not one of the chart's
        hook["check_change"](plan, running, None)


@pytest.fixture
def issue(stored: dict[str, Any]) -> Callable[..., dict[str, Any]]:
    """A function that runs the hook against ``stored``, and returns a copy of the Secrets' data."""

    def run(**values: Any) -> dict[str, Any]:
        wanted = {"own": {"principal": "client:a", "hosts": []}}
        plan = {"name": "r", "cluster": "shop", "generation": 1, "revoke": [], "certificates": wanted, **values}
        with tempfile.TemporaryDirectory() as directory:
            HOOK["issue_certificates"](plan, Path(directory))
        return {name: dict(each["data"]) for name, each in stored.items()}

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
def test_hook_creates_no_second_authority(name: str, stored: dict[str, Any], issue: Callable[..., object]) -> None:
    stored[name] = {"data": {}}
    with pytest.raises(SystemExit, match="r-authority is missing"):
        issue()
    assert list(stored) == [name]
