"""The services of the Compose file work with its commands, users and volumes, and Prometheus can scrape them."""

import json
import os
import re
import shutil
import signal
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from raftcoord.processes.ports import find_free_ports
from tests.deploy.application import Application, http_status, readable_keys
from tests.deploy.files import DEPLOY, ENTRYPOINT, HEALTH_CHECK, IMAGE_ENVIRONMENT
from tests.deploy.sandbox import Mount, Sandbox, Site, output_of, skip_without
from tests.support.pages import section
from tests.support.until import until

pytestmark = [pytest.mark.nightly, pytest.mark.cluster]

NODES = ["n1", "n2", "n3"]


class Compose:
    """Starts services in sandboxes, from the file as Compose has parsed it."""

    def __init__(self, site: Site, directory: Path, application: Mount) -> None:
        self._site, self._application = site, application
        parsed = output_of(["docker-compose", "--profile=*", "config", "--format=json"], directory)
        self._services = json.loads(parsed.replace("$$", "$"))["services"]
        self.running: dict[str, Sandbox] = {}

    def up(self) -> None:
        """Start the default services in the order of their dependencies, and wait for those that run once."""
        needs = {name: each.get("depends_on", {}) for name, each in self._services.items() if "profiles" not in each}
        for name in TopologicalSorter(needs).static_order():
            if self._services[name].get("restart", "no") == "no":
                self.run(name)
            elif name not in self.running:
                self.running[name] = self.start(name)
        for each in self.running.values():
            each.wait_until_ready()

    def stop(self, *names: str) -> None:
        for name in names:
            self.running.pop(name).stop()

    def follow(self, command: str) -> None:
        """Run a command of the manual."""
        match command.split()[2:]:
            case ["up", "-d"]:
                self.up()
            case ["stop", *names]:
                self.stop(*names)
            case ["run", "--rm", "restore"]:  # there is no terminal for the prompt
                self.run("restore", *self._services["restore"]["command"], "--yes")
            case ["run", "--rm", name, *arguments]:
                self.run(name, *arguments)
            case _:
                pytest.fail(command)

    def start(self, name: str, *arguments: str) -> Sandbox:
        service = self._services[name]
        mounts = [self._application]
        for each in service["volumes"]:
            owner = 10001 if each["target"].startswith("/var/lib/raftcoord") else 0  # as in the image
            source = Path(each["source"]) if each["type"] == "bind" else self._site.volume(each["source"], owner)
            mounts.append(Mount(source, each["target"], each.get("read_only", False)))
        is_application = service["image"] == "shop"
        return self._site.start(
            name,
            [
                *(service.get("entrypoint") or ([] if is_application else ENTRYPOINT)),
                *(arguments or service["command"]),
            ],
            int(service["user"].partition(":")[0]),
            ({} if is_application else IMAGE_ENVIRONMENT) | service.get("environment", {}),
            mounts,
            self._application.target if is_application else "/",
        )

    def run(self, name: str, *arguments: str) -> str:
        sandbox = self.start(name, *arguments)
        assert sandbox.process.wait(120) == 0, sandbox.log.read_text()
        return sandbox.log.read_text()


def wait_for_nodes(site: Site) -> None:
    until(lambda: all(http_status(site.address(name), "/readyz") == 200 for name in NODES), "the nodes are ready")


def empty(site: Site, *volumes: str) -> None:
    for name in volumes:
        shutil.rmtree(site.volume(name))


def check_nodes_wait(compose: Compose, site: Site) -> None:
    for name in NODES:
        assert [http_status(site.address(name), path) for path in ("/livez", "/readyz")] == [200, 503]
        assert "raftcoord restore" in compose.running[name].log.read_text()
        assert "request to create a ledger" not in compose.running[name].log.read_text()


@pytest.fixture
def compose(site: Site, application: Application) -> Compose:
    skip_without("docker-compose")
    directory = site.copy(DEPLOY / "compose")
    application.write_secrets(directory, **application.start_postgresql())
    compose = Compose(site, directory, application.code)
    compose.up()
    wait_for_nodes(site)
    return compose


def test_compose_stack_recovers_crashed_order(compose: Compose, site: Site, application: Application) -> None:
    application.migrate(compose.running["web"], "Compose")
    assert compose.running["resolver"].stop() == 0  # the shop's own processes finish the crashed order
    application.check_orders(compose.running["web"])
    application.check_backup(site.volume("backups"), lambda: compose.run("backup"))
    for name in NODES:
        assert readable_keys(compose.running[name]) == {(site.volume("authority") / f"node.{name}.pem").read_text()}
    compose.run("certs")  # every `up` repeats it
    compose.run("operator")
    assert [each.stop() for each in reversed(compose.running.values())] == [0] * 6


def test_lost_volumes_are_restored_by_the_manual(compose: Compose, site: Site, application: Application) -> None:
    commands = re.findall(r"^docker compose .*", section("With Compose"), re.MULTILINE)
    assert len(commands) == 5
    assert "".join(f"#   {each}\n" for each in commands) in (DEPLOY / "compose" / "compose.yaml").read_text()
    application.migrate(compose.running["web"], "Compose")
    before = compose.run("operator", "found")
    compose.run("backup")
    backups = list(site.volume("backups", 10001).iterdir())
    compose.stop(*NODES)
    empty(site, *NODES)
    compose.up()
    check_nodes_wait(compose, site)
    assert compose.start("backup").process.wait(120) != 0
    assert list(site.volume("backups", 10001).iterdir()) == backups
    for each in commands:
        compose.follow(each)
    wait_for_nodes(site)
    assert compose.run("operator", "found") == before  # it prints the cluster id
    application.check_orders(compose.running["web"])


def test_lost_nodes_are_replaced_or_recovered(compose: Compose, site: Site) -> None:
    before = compose.run("operator", "found")
    compose.stop("n1")
    empty(site, "n1")
    compose.up()
    compose.run("operator", "node", "replace", "n1", "--yes")
    wait_for_nodes(site)
    compose.stop(*NODES)
    empty(site, "n1", "n3")
    compose.run("n2", "recover", "--ahead", "5", "--yes")
    compose.up()
    for name in ("n1", "n3"):
        compose.run("operator", "node", "add", name)
    wait_for_nodes(site)
    assert compose.run("operator", "found") == before


@pytest.mark.parametrize("kept", ["authority", "backups"])
def test_no_ledger_is_founded_while_the_authority_or_a_backup_remains(compose: Compose, site: Site, kept: str) -> None:
    compose.run("backup")
    compose.stop(*compose.running)
    empty(site, *{*NODES, "founding", "authority", "backups"} - {kept})
    compose.up()
    check_nodes_wait(compose, site)


def test_installation_without_the_founding_volume_keeps_its_ledger(compose: Compose, site: Site) -> None:
    """The file of release 0.5.0 has no such volume."""
    before = compose.run("operator", "found")
    compose.stop(*compose.running)
    empty(site, "founding")
    compose.up()
    wait_for_nodes(site)
    assert compose.run("operator", "found") == before


def test_revoked_certificate_is_rejected(compose: Compose, site: Site) -> None:
    certificate = site.volume("shop-certs") / "client.shop.pem"
    assert http_status(site.address("n1"), "/metrics", certificate) == 200
    compose.run("certs", "revoke", "client:shop")
    until(lambda: http_status(site.address("n1"), "/metrics", certificate) == 401, "the certificate is refused")


def test_health_check_probes_port_only_for_nodes(compose: Compose) -> None:
    node = compose.running["n1"]
    assert node.exit_code_of(*HEALTH_CHECK) == 0
    os.kill(node.pid, signal.SIGSTOP)
    try:
        assert node.exit_code_of(*HEALTH_CHECK) != 0
        assert compose.running["resolver"].exit_code_of(*HEALTH_CHECK) == 0
    finally:
        os.kill(node.pid, signal.SIGCONT)


def test_prometheus_scrapes_the_nodes_and_the_resolver(compose: Compose, site: Site) -> None:
    skip_without("prometheus", "promtool")
    compose.run("certs", "issue", "observer:prometheus")
    directory = shutil.copytree(DEPLOY.with_name("monitoring"), site.directory / "monitoring")
    (directory / "certs").mkdir(exist_ok=True)
    for name in ("authorities.crt", "observer.prometheus.pem"):
        shutil.copy(site.volume("authority") / name, directory / "certs")
    output_of(["promtool", "check", "config", "prometheus.yml", "prometheus-tls.yml"], directory)
    address = f"127.0.0.1:{find_free_ports(1)[0]}"
    mounts = [Mount(directory, "/etc/prometheus"), Mount(Path(str(shutil.which("prometheus"))), "/prometheus")]
    command = ["/prometheus", "--config.file=/etc/prometheus/prometheus-tls.yml", f"--web.listen-address={address}"]
    site.start("prometheus", [*command, "--storage.tsdb.path=/tmp/data"], 0, {}, mounts)

    def instances(query: str) -> set[str]:
        result = output_of(["promtool", "query", "instant", "-o", "json", f"http://{address}", query])
        return {each["metric"]["instance"].partition(":")[0] for each in json.loads(result)}

    until(lambda: instances("raftcoord_has_leader == 1") == set(NODES), "the nodes are scraped")
    until(lambda: "resolver" in instances("raftcoord_resource_reachable == 1"), "the resolver is scraped")
    assert not instances("up == 0")
