"""Parses the deployment files and the commands in their documentation."""

import json
import re
from pathlib import Path
from typing import Final

from tests.judges.releases.commits import PREVIOUS_RELEASE
from tests.judges.releases.sources import unpack
from tests.support.pages import sections, table_rows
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


def unpack_previous_chart(directory: Path) -> Path:
    """Link the previous release into a new folder in ``directory``, and return its chart."""
    (release := directory / "release").mkdir()
    return unpack(PREVIOUS_RELEASE, release, "docs") / CHART.relative_to(ROOT)


def documented_commands(heading: str) -> list[str]:
    """Return the commands of the shell blocks without a label, in all sections that have this heading."""
    text = "".join(sections(heading))
    commands = "".join(re.findall(r"^```sh\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)).splitlines()
    assert commands, heading
    return commands


def unit_settings(unit: Path, name: str) -> list[str]:
    """Return all values of the setting ``name`` in a systemd unit."""
    return re.findall(rf"^{name}=(.*)$", unit.read_text(), re.MULTILINE)


def documented_task(task: str) -> list[str]:
    """Return the commands in a row of the table of Helm's tasks."""
    return re.findall("`(.*?)`", dict(table_rows("task", "commands"))[task])
