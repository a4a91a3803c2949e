"""The doctor works on a machine that has only the certificate of its node, or no valid credentials."""

from pathlib import Path

import pytest

from raftcoord.admin.doctor.findings import Severity
from raftcoord.admin.doctor.runner import run_checks
from raftcoord.config import Config
from raftcoord.processes.local_cluster import LocalCluster
from tests.tls.world import with_certificates


@pytest.fixture
def config(tmp_path: Path) -> Config:
    with_certificates(tmp_path, 1)
    for path in (tmp_path / "certs").iterdir():
        if path.name != "node.n1.pem":
            path.unlink()
    with (tmp_path / "cluster.yaml").open("a") as file:
        file.write("resources:\n  - name: orders\n    url: ${ONLY_THE_RESOLVER_HAS_THIS}\n")
    return Config.load(tmp_path / "cluster.yaml")


def verdicts(config: Config) -> dict[tuple[str, str], Severity]:
    return {(row.subject, row.check): row.verdict for row in run_checks(config).rows}


@pytest.mark.cluster
def test_doctor_runs_with_only_node_certificate(config: Config) -> None:
    cluster = LocalCluster(config, throwaway=True)
    cluster.start("n1")
    try:
        found = verdicts(config)
    finally:
        cluster.kill("n1")
    assert [found["node n1", check] for check in ("reachable", "certificate", "directory")] == [Severity.OK] * 3
    assert found["resource orders", "url"] is Severity.NOTE


@pytest.mark.parametrize("fault", ["missing", "damaged", "wrong variable", "damaged operator"])
def test_local_checks_run_without_valid_credentials(
    config: Config, fault: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config.node("n1").data_dir.mkdir(parents=True)
    match fault:
        case "missing":
            (tmp_path / "certs" / "node.n1.pem").unlink()
        case "damaged":
            (tmp_path / "certs" / "node.n1.pem").write_text("")
        case "wrong variable":
            monkeypatch.setenv("RAFTCOORD_CREDENTIALS", str(tmp_path / "missing.pem"))
        case "damaged operator":
            (tmp_path / "certs" / "operator.ann.pem").write_text("")
    found = verdicts(config)
    assert found["cluster", "credentials"] is Severity.ERROR
    assert found["resource orders", "url"] is Severity.ERROR
    assert found["node n1", "directory"] is Severity.OK
