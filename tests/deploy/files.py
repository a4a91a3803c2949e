"""Parses the deployment files and the commands in their documentation."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Final

from tests.support.paths import ROOT

DEPLOY: Final = ROOT / "docs" / "deploy"
CHART: Final = DEPLOY / "chart"
UNITS: Final = DEPLOY / "systemd"
CONTAINERFILE: Final = (DEPLOY / "Containerfile").read_text()


def _instruction(name: str) -> str:
    (found,) = re.findall(rf"^{name} (.*)$", CONTAINERFILE.replace("\\\n", ""), re.MULTILINE)
    return str(found)


ENTRYPOINT: Final[list[str]] = json.loads(_instruction("ENTRYPOINT"))
HEALTH_CHECK: Final[list[str]] = json.loads(_instruction("HEALTHCHECK").partition(" CMD ")[2])
IMAGE_ENVIRONMENT: Final = dict(each.split("=", 1) for each in _instruction("ENV").split())


def documented_commands(heading: str) -> list[str]:
    """Return the shell commands under ``heading`` in the deployment pages."""
    names = ("reference/setups.md", "operations/deploy.md", "operations/containers.md")
    pages = [(ROOT / "docs" / name).read_text() for name in names]
    section = "".join(page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0] for page in pages)
    return "".join(re.findall(r"^```sh\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)).splitlines()


def unit_settings(unit: Path, name: str) -> list[str]:
    """Return all values of the setting ``name`` in a systemd unit."""
    return re.findall(rf"^{name}=(.*)$", unit.read_text(), re.MULTILINE)


def documented_task(task: str) -> list[str]:
    """Return the commands in a row of the table in containers.md."""
    (row,) = re.findall(rf"^\| {task} \|.*", (ROOT / "docs" / "operations" / "containers.md").read_text(), re.MULTILINE)
    return re.findall("`(.*?)`", row)
