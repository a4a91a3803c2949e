"""The commands of the systemd units work with the files that the documented commands install."""

import os
import re
import shlex
import sys
from pathlib import Path

import pytest

from tests.deploy.application import Application
from tests.deploy.files import UNITS, documented_commands, unit_settings
from tests.deploy.sandbox import Mount, Sandbox, Site, output_of, skip_without
from tests.support.pages import block
from tests.support.until import until

pytestmark = [pytest.mark.nightly, pytest.mark.cluster]

CLUSTER = """
cluster: shop
data_dir: /var/lib/raftcoord
tls: certs
nodes: [{name: n1, peer: "n1:7401", client: "n1:7501", listen: ADDRESS}]
resources: [{name: default, url: "SERVER/orders"}, {name: stock, url: "SERVER/stock"}]
"""
SQLITE_SETTINGS = """
DATABASES["default"]["NAME"], DATABASES["stock"]["NAME"] = "/srv/raftcoord/orders", "/srv/raftcoord/stock"
"""


def start(site: Site, name: str, users: dict[str, int], application: Mount) -> Sandbox:
    """Start a unit with its user, environment, writable directories and system call filter."""
    unit, root = UNITS / f"{name}.service", site.volume("root")
    user = users[unit_settings(unit, "User")[0]]
    lines = unit_settings(unit, "Environment")
    for file in unit_settings(unit, "EnvironmentFile"):
        lines += (root / file.lstrip("-/")).read_text().splitlines()
    environment = dict(line.split("=", 1) for line in lines)
    for variable in unit_settings(unit, "UnsetEnvironment"):
        environment.pop(variable, None)
    mounts = [application, *(Mount(root / each, f"/{each}") for each in ("etc/raftcoord", "srv/raftcoord"))]
    for path in unit_settings(unit, "ReadWritePaths"):
        mounts.append(Mount(root / path.lstrip("-/"), path.lstrip("-"), is_read_only=False))
    for state in unit_settings(unit, "StateDirectory"):
        mounts.append(Mount(site.volume(state, user), f"/var/lib/{state}", is_read_only=False))
    (line,) = unit_settings(unit, "ExecStart")
    line = re.sub(r"(?<= )\$(\w+)", lambda found: environment.get(found[1], ""), line)
    line = re.sub(r"/opt/\S+/bin/", "", line).replace("127.0.0.1", site.address(name))
    words = shlex.split(line.replace("%i", "n1").replace("%%", "%").replace("$$", "$"))
    command = [sys.executable, str(Path(__file__).with_name("confined.py")), str(unit), *words]
    sandbox = site.start(name, command, user, environment, mounts, *unit_settings(unit, "WorkingDirectory"))
    if unit_settings(unit, "Type") == ["oneshot"]:
        assert sandbox.process.wait(120) == 0, sandbox.log.read_text()
    else:
        sandbox.wait_until_ready()
    return sandbox


@pytest.mark.parametrize("database", ["postgresql", "sqlite"])
def test_systemd_deployment_recovers_crashed_order(site: Site, application: Application, database: str) -> None:
    skip_without("systemd-analyze")
    users = {"raftcoord": 10001, "shop": 10001 if database == "sqlite" else 10002}
    files = site.volume("root/srv/raftcoord", users["raftcoord"])
    if database == "sqlite":
        for file in (files / "orders", files / "stock"):
            file.touch(0o600)
            os.chown(file, users["raftcoord"], users["raftcoord"])
        settings = application.code.source / "shop" / "settings.py"
        settings.write_text(settings.read_text() + SQLITE_SETTINGS)
        server, variables = "sqlite:///${FILES}", {"FILES": "/srv/raftcoord"}
    else:
        server, variables = "postgresql://${PGUSER}@${PGHOST}:${PGPORT}", application.start_postgresql()
    application.write_secrets(site.directory, RAFTCOORD_URL="raftcoord://n1", **variables)
    config = CLUSTER.replace("ADDRESS", site.address("n1")).replace("SERVER", server)
    (site.directory / "cluster.yaml").write_text(config)
    commands = [
        *block("sh host1 host2 host3", "useradd").splitlines(),
        *documented_commands("Deploy the application"),
        *documented_commands("Run a separate resolver"),
    ]
    installs = "\n".join(line for line in commands if line.startswith("install "))
    installs = re.sub(r"(?<=-o )\w+", lambda found: str(users[found[0]]), installs)
    installs = re.sub(r" (?=client\.|node\.|revoked|tokens)", " certs/", installs)
    installs = installs.replace(" /", f" {site.volume('root')}/")
    output_of(["sh", "-ec", f"raftcoord certs init; raftcoord certs issue client:shop; {installs}"], site.directory)

    units = ("raftcoord-node@", "raftcoord-resolver", "raftcoord-worker", "shop")
    node, resolver, worker, web = (start(site, name, users, application.code) for name in units)
    application.migrate(web, "Deploy the application")
    application.check_orders(web)
    backups = site.volume("raftcoord-backups")
    application.check_backup(backups, lambda: start(site, "raftcoord-backup", users, application.code))
    until(lambda: node.run("raftcoord", "doctor"), "the doctor finds no error")
    assert [each.stop() for each in (web, worker, resolver, node)] == [0] * 4
