"""The commands that the pages in docs/operations tell the reader to run."""

from __future__ import annotations

import re

from tests.operations.hosts import Hosts
from tests.support.paths import ROOT
from tests.support.until import until


def section(page: str, heading: str) -> str:
    """Return the text between a heading and the next one."""
    text = re.split(rf"^#+ {re.escape(heading)}\n", (ROOT / "docs/operations" / page).read_text(), flags=re.M)[1]
    return re.split(r"^##+ ", text, flags=re.M)[0]


def blocks(page: str, heading: str) -> list[tuple[str, str]]:
    """Return the shell blocks of a section, each with the place that it names."""
    found = re.findall(r"^```sh (\w+)\n(.*?)^```", section(page, heading), re.M | re.S)
    assert found
    return found


def commands(page: str, heading: str) -> list[tuple[str, str]]:
    """Return the lines of a section's blocks, each with the place that its block names."""
    return [(place, line.removesuffix(" &&")) for place, block in blocks(page, heading) for line in block.splitlines()]


def move_under_systemd(hosts: Hosts) -> None:
    """Follow the steps for a node that joined with release 0.4. The test stands in for sudo and systemd."""
    commits, home = hosts.commits(), hosts.root / "host2"
    block = dict(blocks("upgrade-older.md", "If you have invited nodes"))["host2"]
    for old, new in {
        "systemctl .*": "raftcoord node start n2 -c lib",
        "sudo ": "",
        "raftcoord: ": "$(id -u) ",
        "raftcoord-node": "node",
        "/var/lib/raftcoord": "lib",
    }.items():
        block = re.sub(old, new, block)
    (home / "lib").mkdir(0o700)
    hosts.start("host2", block, home).succeed()
    until(hosts.is_whole, "the moved node votes")
    assert not (home / "node").exists()
    assert commits <= hosts.commits()
