"""A version tag publishes only after the tests have passed, and after an approval."""

import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.paths import ROOT


def read_workflow(name: str) -> Any:
    """Return the workflow with all scalars as strings, because YAML 1.1 reads the key ``on`` as ``True``."""
    return yaml.load((ROOT / ".github" / "workflows" / name).read_text(encoding="utf-8"), yaml.BaseLoader)


def test_publishing_needs_the_tests_and_the_environment() -> None:
    jobs = read_workflow("release.yml")["jobs"]
    assert [name for name, job in jobs.items() if "id-token" in job.get("permissions", {})] == ["publish"]
    assert jobs["publish"]["needs"] == ["tests", "build"]
    assert "if" not in jobs["publish"]  # a condition such as always() would override the needs
    assert jobs["publish"]["environment"] == "release"
    assert jobs["tests"] == {"uses": "./.github/workflows/tests.yml"}


def test_tag_runs_the_default_job_without_the_nightly_one() -> None:
    tests = read_workflow("tests.yml")
    assert "workflow_call" in tests["on"]
    assert list(read_workflow("release.yml")["on"]) == ["push"]  # a called workflow has its caller's event
    assert {name: job["if"] for name, job in tests["jobs"].items()} == {
        "default": "github.event_name != 'schedule'",
        "nightly": "github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'",
    }


@pytest.mark.parametrize(
    ("gh", "publishes"),
    [("echo User", True), ("true", False), ("echo 'Not Found'; exit 1", False)],
    ids=["reviewer", "no reviewer", "request fails"],
)
def test_publishing_stops_unless_the_environment_has_a_reviewer(gh: str, publishes: bool, tmp_path: Path) -> None:
    check = read_workflow("release.yml")["jobs"]["publish"]["steps"][0]["run"]
    script = f"gh() {{ {gh}; }}\n{check}"
    done = subprocess.run(["/bin/bash", "-ec", script], env={"PATH": str(tmp_path)}, capture_output=True, check=False)
    assert (done.returncode == 0) == publishes
