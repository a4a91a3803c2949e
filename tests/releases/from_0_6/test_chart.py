"""An installation of the released chart keeps its names, and needs no more Roles, network access or certificates."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.deploy.files import CHART
from tests.deploy.rendering import create_parent, pod_specs, render_chart
from tests.releases.commits import RELEASE_0_6
from tests.releases.sources import unpack

INSTALLED = ("persistentvolumeclaims/shop-backups", "persistentvolumeclaims/data-shop-0", "secrets/shop-tls-node-0")


@pytest.fixture
def charts(tmp_path: Path) -> list[Path]:
    """The released chart and this one."""
    return [unpack(RELEASE_0_6, tmp_path, "docs") / "docs" / "deploy" / "chart", CHART]


def describe(objects: dict[str, Any]) -> dict[str, Any]:
    """Return what the site depends on: all names, the certificates, and the pods except for the hook's program."""
    pods = pod_specs(objects)
    del pods["Job/shop-prepare"]["containers"]
    kinds = ("Certificate", "CronJob", "NetworkPolicy", "PersistentVolumeClaim", "Service", "StatefulSet")
    return {name: each["spec"] if each["kind"] in kinds else pods.get(name) for name, each in objects.items()}


@pytest.mark.parametrize(
    ("options", "existing"),
    [
        pytest.param("", INSTALLED, id="Helm"),
        pytest.param("--set tls.issuerRef.name=ca", INSTALLED, id="cert-manager"),
        pytest.param("--set found=false", (), id="Argo CD"),
        pytest.param("--set backup.existingClaim=own", (), id="own claim"),
        pytest.param("--is-upgrade --set repair=restore", (), id="restore"),
    ],
)
def test_installation_keeps_its_objects(charts: list[Path], options: str, existing: tuple[str, ...]) -> None:
    before, now = (render_chart("shop", at, "--set=image.tag=a", *options.split(), existing=existing) for at in charts)
    assert describe(now) == describe(before)


@pytest.mark.parametrize(("found", "existing"), [("true", INSTALLED), ("false", ())], ids=["Helm", "Argo CD"])
def test_installed_subchart_keeps_its_objects(
    charts: list[Path], found: str, existing: tuple[str, ...], tmp_path: Path
) -> None:
    values = f"--set=nameOverride=web,raftcoord.image.tag=a,raftcoord.found={found}"
    before, now = (render_chart("shop", create_parent(at, tmp_path), values, existing=existing) for at in charts)
    assert describe(now) == describe(before)


def test_loss_of_all_claims_starts_no_empty_ledger(charts: list[Path]) -> None:
    """The applications' certificates are valid for the empty ledger, and its leader makes the hook refuse a restore."""

    def founds(chart: Path, *existing: str) -> bool:
        pods = pod_specs(render_chart("shop", chart, existing=existing)).values()
        return any(each["name"] == "found" for pod in pods for each in pod.get("initContainers", pod["containers"]))

    assert [founds(each, "secrets/shop-authority", "secrets/shop-tls-node-0") for each in charts] == [True, False]
    assert [founds(each, "secrets/shop-env") for each in charts] == [True, True]
