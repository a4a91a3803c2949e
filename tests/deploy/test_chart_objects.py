"""The chart's objects have fixed names, and an installation gets only the Roles and certificates that it needs."""

from pathlib import Path

import pytest

from tests.deploy.files import CHART
from tests.deploy.rendering import create_parent, pod_specs, render_chart

INSTALLED = ("persistentvolumeclaims/shop-backups", "persistentvolumeclaims/data-shop-0", "secrets/shop-tls-node-0")

COMMON = {
    "ConfigMap/shop",
    "CronJob/shop-backup",
    "Deployment/shop-operator",
    "Job/shop-prepare",
    "NetworkPolicy/shop",
    "NetworkPolicy/shop-resolver",
    "PodDisruptionBudget/shop",
    "Service/shop",
    "StatefulSet/shop",
}
CLAIM = {"PersistentVolumeClaim/shop-backups"}
HOOK_ACCESS = {"Role/shop-prepare", "RoleBinding/shop-prepare", "ServiceAccount/shop-prepare"}
DEFAULT = COMMON | CLAIM | HOOK_ACCESS
CERTIFICATES = {
    f"Certificate/shop-tls-{name}" for name in ("client-app", "node-0", "node-1", "node-2", "operator-kubernetes")
}


@pytest.mark.parametrize(
    ("options", "existing", "names"),
    [
        pytest.param("", INSTALLED, DEFAULT, id="Helm"),
        pytest.param("--set tls.issuerRef.name=ca", INSTALLED, COMMON | CLAIM | CERTIFICATES, id="cert-manager"),
        pytest.param("--set found=false", (), DEFAULT, id="Argo CD"),
        pytest.param("--set backup.existingClaim=own", (), COMMON | HOOK_ACCESS, id="own claim"),
        pytest.param("--is-upgrade --set repair=restore", (), DEFAULT | {"Job/shop-repair-1"}, id="restore"),
    ],
)
def test_installation_keeps_its_objects(options: str, existing: tuple[str, ...], names: set[str]) -> None:
    assert set(render_chart("shop", CHART, *options.split(), existing=existing)) == names


@pytest.mark.parametrize(("found", "existing"), [("true", INSTALLED), ("false", ())], ids=["Helm", "Argo CD"])
def test_installed_subchart_keeps_its_objects(found: str, existing: tuple[str, ...], tmp_path: Path) -> None:
    values = f"--set=nameOverride=web,raftcoord.found={found}"
    names = render_chart("shop", create_parent(CHART, tmp_path), values, existing=existing)
    assert {name for name in names if "/shop-web" not in name} == DEFAULT


def test_loss_of_all_claims_starts_no_empty_ledger() -> None:
    """The applications' certificates are valid for the empty ledger, and its leader makes the hook refuse a restore."""

    def founds(*existing: str) -> bool:
        pods = pod_specs(render_chart("shop", CHART, existing=existing)).values()
        return any(each["name"] == "found" for pod in pods for each in pod.get("initContainers", pod["containers"]))

    assert not founds("secrets/shop-authority", "secrets/shop-tls-node-0")
    assert founds("secrets/shop-env")
