"""The documented commands operate the chart while the shop takes orders. `pytest -s` prints each step."""

import compileall
import json
import re
import secrets
import shutil
import ssl
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from tests.deploy.application import Application, http_status, place_order, readable_keys
from tests.deploy.control_plane import SHARED
from tests.deploy.files import CHART, DEPLOY, documented_commands, documented_task
from tests.deploy.kubernetes import ASSIGNED_USER, BAD_TAG, MISSING_TAG, Kubernetes
from tests.deploy.sandbox import Site, open_site
from tests.judges.releases.commits import PREVIOUS_RELEASE
from tests.judges.releases.sources import unpack

pytestmark = [pytest.mark.nightly, pytest.mark.cluster]

IMAGE = "--set image.repository=registry.example.com/raftcoord"
INSTALL = f"helm upgrade --install raftcoord ./chart {IMAGE}"
NODES = ["raftcoord-0", "raftcoord-1", "raftcoord-2"]
STOCK = 1_000_000
SHELL = ("python", "manage.py", "shell", "-v0", "-c")


class Installation:
    """Runs an operator's commands in a copy of docs/deploy."""

    def __init__(self, site: Site) -> None:
        self.application = application = Application(site)
        self.site, self.directory = site, site.volume("deploy")
        self.cluster = Kubernetes(site, application.code)
        for source in (CHART, DEPLOY / "shop"):
            shutil.copytree(source, self.directory / source.name)
        with (self.directory / "shop" / "values.yaml").open("a") as values:
            values.write("repairOptions: [--ahead=1]\n")
        for path in self.directory.glob("shop/manifests/*"):  # fewer processes
            path.write_text(path.read_text().replace("replicas: 2", "replicas: 1"))
        application.write_secrets(self.directory, **application.start_postgresql())
        self.confirmed = 0

    def run(self, *commands: str, code: int = 0) -> str:
        output = ""
        for command in commands:
            if found := re.match(r"rc node (?:add|replace) (\S+)", command):
                self.wait_until_running(found[1])
            print(f"$ {command}")
            functions = documented_commands("Change the cluster")
            output += self.cluster.script(self.directory, "\n".join([*functions, command]), code)
        return output

    def refusal(self, command: str) -> str:
        reason = self.run(command, code=1)
        print(reason.strip())
        return reason

    def status_of(self, node: str, path: str, credentials: Path | None = None) -> int:
        return http_status(self.site.address(f"{node}.raftcoord"), path, credentials)

    def wait_until_running(self, *nodes: str) -> None:
        self.cluster.wait(lambda: all(self.status_of(each, "/livez") == 200 for each in nodes), f"{nodes} run")

    def wait_until_ready(self, count: int = 3) -> None:
        names = {f"raftcoord-{number}" for number in range(count)}
        self.cluster.wait(lambda: names <= self.cluster.ready.keys(), f"{count} nodes are ready")

    def ledger(self) -> tuple[str, list[str]]:
        """Return the cluster id and the voters."""
        status = json.loads(self.cluster.pod("raftcoord-0").run("raftcoord", "status", "-o", "json"))
        leader = next(each for each in status["nodes"] if each["name"] == status["leader"])
        return leader["cluster"], sorted(each["name"] for each in leader["members"] if each["voter"])

    def secret(self, name: str, key: str) -> str:
        return self.cluster.kubectl("get", "secret", name, f'--template={{{{index .data "{key}" | base64decode}}}}')

    def pids(self) -> list[int]:
        return [self.cluster.pod(name).pid for name in NODES]

    def fill_stock(self) -> None:
        code = f"Item.objects.using('stock').update(amount={STOCK} - Order.objects.count())"
        self.cluster.pod("shop").run(*SHELL, f"from shop.models import *; {code}")

    def backups(self) -> list[Path]:
        return sorted(self.cluster.claim("raftcoord-backups").glob("ledger-*"))

    def back_up(self) -> None:
        before, name = self.backups(), f"backup-{secrets.token_hex(2)}"
        self.run(f"kubectl create job {name} --from=cronjob/raftcoord-backup")
        self.cluster.wait(lambda: self.backups() != before and not self.has_pod(name), "the backup is complete")

    def uninstall(self) -> None:
        self.run("helm uninstall raftcoord")
        self.cluster.wait(lambda: not any(map(self.has_pod, [*NODES, "raftcoord-backups"])), "the pods are deleted")

    def has_pod(self, prefix: str) -> bool:
        return any(name.startswith(prefix) for name in self.cluster.listed("pods"))

    def volumes(self) -> dict[str, str | None]:
        """Return the volume of each claim."""
        claims = self.cluster.listed("persistentvolumeclaims")
        return {name: each["spec"].get("volumeName") for name, each in claims.items()}

    def zone_of(self, prefix: str) -> str:
        pods = self.cluster.listed("pods")
        return next(str(each["spec"]["nodeName"]) for name, each in pods.items() if name.startswith(prefix))

    def lose_volumes(self, *nodes: str, zones: str = "") -> None:
        """Give the nodes empty volumes. ``zones`` has a letter for each node; by default the scheduler chooses."""
        delete = "kubectl delete --wait=false " + " ".join(f"pvc/data-{each} pod/{each}" for each in nodes)
        machines = " ".join(self.cluster.listed("/api/v1/nodes"))
        self.run(f"kubectl cordon {machines}; {delete}" if zones else delete)
        if zones:
            self.cluster.wait(lambda: not any(self.volumes()[f"data-{each}"] for each in nodes), "new claims")
            for node, zone in zip(nodes, zones, strict=True):
                self.cluster.kubectl("annotate", f"pvc/data-{node}", f"volume.kubernetes.io/selected-node={zone}")
            self.cluster.wait(lambda: all(self.volumes().values()), "new volumes")
            self.run(f"kubectl uncordon {machines}")
        self.wait_until_running(*nodes)

    def check_no_founding(self) -> None:
        """Check that the empty nodes have no ledger after the founding step has ended."""
        self.wait_until_running(*NODES)
        self.run("kubectl rollout status deploy/raftcoord-backups")
        assert "No ledger is created" in self.run("kubectl logs deploy/raftcoord-backups -c found")
        assert self.cluster.ready.keys().isdisjoint(NODES)

    def record_missing_outcomes(self) -> None:
        """Abort the order that was prepared in both databases when the quorum was lost. Its caller got an error."""
        code = "c = connection.cursor(); c.execute('SELECT gid FROM pg_prepared_xacts'); print(c.fetchall())"
        gids = self.cluster.pod("shop").run(*SHELL, f"from django.db import connection; {code}")
        for txid, count in Counter(re.findall("[0-9a-f]{32}", gids)).items():
            if count == 2:
                self.run(f"rc txn record {txid} aborted --branch default --branch stock --why lost", code=3)

    @contextmanager
    def step(self, title: str, *, has_outage: bool = False) -> Iterator[None]:
        """Place orders during the block, and then check the responses, the books and the audit."""
        statuses: list[int] = []
        is_done = threading.Event()

        def order() -> None:
            while not is_done.wait(0.5):
                status = 0
                with suppress(OSError, StopIteration):
                    pod = next(name for name in self.cluster.ready if name.startswith("shop-"))
                    status = place_order(self.site.address(pod), secrets.token_hex(16))
                statuses.append(status)

        print(f"\n== {title}")
        thread = threading.Thread(target=order)
        thread.start()
        try:
            yield
            count = len(statuses)
            self.cluster.wait(lambda: statuses[count:].count(201) >= 3, "the shop takes orders")
        finally:
            is_done.set()
            thread.join()
        self.confirmed += statuses.count(201)
        failed = [each for each in statuses if each != 201]
        print(f"failed requests: {len(failed)} of {len(statuses)} {sorted(set(failed)) or ''}")
        assert has_outage or not failed
        self._audit()

    def _audit(self) -> None:
        code = "from shop.models import *; print(Order.objects.count(), Item.objects.using('stock').get().amount)"
        orders, stock = map(int, self.cluster.pod("shop").run(*SHELL, code).split())
        print(f"books: {self.confirmed} orders confirmed, {orders} stored, {STOCK - stock} taken from the stock")
        assert self.confirmed <= orders == STOCK - stock
        audit = self.run("rc doctor --audit --without default --without stock")
        (summary,) = re.findall(r"^\d+ contradictions?;.*", audit, re.MULTILINE)
        print(f"audit: {summary}")
        assert summary.startswith("0 "), audit


Start = Callable[[Callable[[Installation], None] | None], Installation]


@pytest.fixture(scope="module")
def start(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Start]:
    """A function that returns a cluster on which ``install`` has run, or an empty one for None.

    Consecutive tests with the same ``install`` share the cluster until one fails. Each must leave three ready nodes.
    """
    current: dict[object, Installation] = {}

    def start(install: Callable[[Installation], None] | None) -> Installation:
        key = (install, request.session.testsfailed)
        if not install or key not in current:
            current.clear()
            stack.close()
            current[key] = Installation(stack.enter_context(open_site(tmp_path_factory.mktemp("site"))))
            if install:
                install(current[key])
        return current[key]

    with ExitStack() as stack:
        yield start


def unpack_previous_release(site: Site) -> Path:
    release = unpack(PREVIOUS_RELEASE, site.volume("release"), "cli", "docs")
    compileall.compile_dir(release / "raftcoord", quiet=1)  # a pod cannot store bytecode
    return release


def install_shop(shop: Installation) -> None:
    print("\n== install")
    assert "RAFTCOORD_URL" in shop.run(*documented_commands("Kubernetes"))
    assert shop.ledger()[1] == NODES
    shop.application.check_orders(shop.cluster.pod("shop"))
    shop.fill_stock()


def install_defaults_at_second_try(shop: Installation) -> None:
    shop.run(f"{INSTALL} --set image.tag={MISSING_TAG} --wait --timeout=5s", code=1)
    shop.run(f"{INSTALL} --wait")
    assert shop.ledger()[1] == NODES


def test_chart_installs_upgrades_and_renews(start: Start) -> None:
    shop = start(install_shop)
    cluster = shop.cluster
    authority = shop.secret("raftcoord-authority", "authority.pem")

    with shop.step("upgrade, first to an image whose nodes do not start"):
        cluster.fewest_ready_nodes = 3
        upgrade, rollout, raise_version = documented_task("upgrade")
        shop.run(upgrade.replace("TAG", BAD_TAG))
        shop.run(f"{rollout} --timeout=5s", code=1)
        assert [name in cluster.ready for name in NODES] == [True, True, False]
        shop.run(upgrade.replace("TAG", "next"), rollout, raise_version)
        assert [cluster.ready[name].rpartition(":")[2] for name in NODES] == ["next"] * 3
        assert cluster.fewest_ready_nodes == 2

    with shop.step("renew, connect a program, and revoke it"):
        pids, before = shop.pids(), shop.secret("raftcoord-tls-node-0", "tls.crt")
        shop.run(*documented_task("renew certificates"))
        assert shop.secret("raftcoord-tls-node-0", "tls.crt") != before
        for number, name in enumerate(NODES):
            own = shop.secret(f"raftcoord-tls-node-{number}", "tls.crt")
            address = (shop.site.address(f"{name}.raftcoord"), 7601)
            cluster.wait(lambda a=address, own=own: ssl.get_server_certificate(a) == own, f"{name} is renewed")
            assert readable_keys(cluster.pod(name)) == {shop.secret(f"raftcoord-tls-node-{number}", "tls.key")}
        shop.run(*documented_task("connect a program"))
        file = shop.directory / "reports.pem"
        file.write_text("".join(shop.secret("raftcoord-tls-client-reports", key) for key in ("tls.key", "tls.crt")))
        assert [shop.status_of(name, "/metrics", file) for name in NODES] == [200] * 3
        shop.run(*documented_task("revoke a program"))
        cluster.wait(lambda: [shop.status_of(name, "/metrics", file) for name in NODES] == [401] * 3, "it is refused")
        assert shop.pids() == pids

    assert "another cluster" in shop.refusal("upgrade --set cluster=other")
    assert shop.secret("raftcoord-authority", "authority.pem") == authority


def test_chart_grows_shrinks_and_replaces_a_volume(start: Start) -> None:
    shop = start(install_shop)
    shop.cluster.add_machines("d", "e")
    with shop.step("grow, with an old pod that restarts before the first `node add`"):
        pids, (grow, *add) = shop.pids(), documented_task("grow to five")
        shop.run(grow, "kubectl delete --wait=false pod/raftcoord-2")
        shop.wait_until_ready(3)
        shop.run(*add)
        shop.wait_until_ready(5)
        assert len(shop.ledger()[1]) == 5

    with shop.step("shrink"):
        assert "node remove" in shop.refusal("upgrade --set replicas=3")
        shop.run(*documented_task("shrink to three"))
        assert shop.ledger()[1] == NODES
        assert shop.pids()[:2] == pids[:2]
        shop.run("kubectl delete pvc/data-raftcoord-3 pvc/data-raftcoord-4")

    with shop.step("lose one volume, and try to upgrade before it is replaced"):
        delete, replace = documented_task("replace a lost volume")
        shop.run(delete)
        assert "would stop the quorum" in shop.refusal("upgrade --set image.tag=other")
        shop.run(replace)
        shop.wait_until_ready()


def test_chart_recovers(start: Start) -> None:
    shop = start(install_shop)
    before = shop.ledger()
    restore, recover = documented_commands("Restore"), documented_commands("Recover")

    with shop.step("lose two volumes, and recover", has_outage=True):
        assert "has a leader" in shop.refusal(restore[0])
        shop.lose_volumes("raftcoord-0", "raftcoord-2")
        shop.cluster.wait(lambda: "raftcoord-1" not in shop.cluster.ready, "the last node has no leader")
        assert "repair=recover,repairNode=1" in shop.refusal(restore[0])
        shop.run(*recover)
        shop.wait_until_ready()
        assert shop.ledger() == before
        shop.record_missing_outcomes()


def test_chart_restores_and_backs_up_in_another_zone(start: Start) -> None:
    shop = start(install_shop)
    before, restore = shop.ledger(), documented_commands("Restore")
    home = shop.zone_of("raftcoord-backups")
    zones = "abc".replace(home, "") + home

    with shop.step("lose all volumes, install again, and restore", has_outage=True):
        shop.back_up()
        shop.lose_volumes(*NODES, zones=zones)
        shop.uninstall()
        shop.run(documented_commands("Kubernetes")[1].removesuffix(" --wait"))
        shop.check_no_founding()
        shop.cluster.wait(lambda: "raftcoord restore" in shop.cluster.pod(NODES[0]).log.read_text(), "the advice")
        shop.run(*restore[:2])
        sent = re.findall("sent .*/(.*)", shop.cluster.kubectl("logs", "deploy/raftcoord-backups"))
        assert sent[-1] == shop.backups()[-1].name
        (ledger,) = shop.cluster.claim("data-raftcoord-0").glob("raftcoord-0/node.db")
        restored = ledger.stat().st_ino
        shop.run("upgrade")  # with the value still set
        shop.run("kubectl wait --for=jsonpath={.status.failed} job/raftcoord-repair-3")
        assert ledger.stat().st_ino == restored
        shop.run(*restore[2:])
        shop.wait_until_ready()
        assert shop.ledger() == before
        shop.record_missing_outcomes()

    assert "".join(map(shop.zone_of, NODES)) == zones
    shop.back_up()
    assert "stored ledger-" in shop.run(*documented_commands("Backups"))
    assert (shop.directory / "ledger").read_bytes() == shop.backups()[-1].read_bytes()


def test_upgrade_from_the_previous_chart_keeps_values_volumes_and_backups(start: Start) -> None:
    shop = start(None)
    cluster, old = shop.cluster, unpack_previous_release(shop.site)
    cluster.releases = {f"registry.example.com/{name}": old for name in ("raftcoord:old", "shop:1.0.0")}
    chart = f"{old}/docs/deploy/chart --set image.tag=old,backup.keepDays=9,backup.store=false"
    create_secret, install, *deploy_shop = documented_commands("Kubernetes")
    shop.run(create_secret, install.replace("./chart", chart).removesuffix(" --wait"))
    shop.wait_until_running(*NODES)
    shop.run("kubectl rollout status deploy/raftcoord-operator", "rc found")  # only the store's pod does that by itself
    shop.wait_until_ready()
    shop.run(*deploy_shop)
    shop.fill_stock()
    shop.back_up()
    before, backups = (shop.ledger(), shop.volumes()), shop.backups()
    values = shop.run("helm get values raftcoord")

    with shop.step("upgrade the chart and the image"):
        cluster.fewest_ready_nodes = 3
        shop.run(*(each.replace("TAG", "next") for each in documented_task("upgrade")[:2]))
        assert [cluster.ready[name].rpartition(":")[2] for name in NODES] == ["next"] * 3
        assert cluster.fewest_ready_nodes == 2
        assert (shop.ledger(), shop.volumes()) == before
        assert shop.run("helm get values raftcoord") == values.replace("tag: old", "tag: next")
        shop.back_up()
        assert set(backups) < set(shop.backups())

    pids = shop.pids()
    shop.run("upgrade")
    assert not shop.has_pod("raftcoord-backups")
    assert "raftcoord-tls-backups" not in cluster.listed("secrets")
    shop.run("upgrade --set backup.store=true --wait")
    shop.back_up()
    assert "stored ledger-" in shop.run(*documented_commands("Backups"))
    assert "No ledger is created" in shop.run("kubectl logs deploy/raftcoord-backups -c found")
    assert set(backups) < set(shop.backups())
    assert ((shop.ledger(), shop.volumes()), shop.pids()) == (before, pids)

    shop.run("kubectl delete secret raftcoord-authority")
    assert "raftcoord-authority is missing" in shop.refusal("upgrade --set cluster=shop")


def test_ledger_with_default_values_survives_uninstall(start: Start) -> None:
    shop = start(install_defaults_at_second_try)
    command = f"helm install raftcoord ./chart {IMAGE} --wait"
    before = shop.ledger()
    shop.run("helm uninstall raftcoord --wait", "kubectl get pvc/raftcoord-backups secret/raftcoord-authority", command)
    assert shop.ledger() == before
    shop.run("kubectl exec raftcoord-0 -- raftcoord doctor", "rc doctor")
    assert "would replace this installation's authority" in shop.run("upgrade --set tls.issuerRef.name=ca", code=1)


def test_revocation_and_override_work_while_a_node_is_down(start: Start) -> None:
    shop = start(install_defaults_at_second_try)
    cluster, file = shop.cluster, shop.directory / "reports.pem"
    shop.run(*documented_task("connect a program"))
    file.write_text("".join(shop.secret("raftcoord-tls-client-reports", key) for key in ("tls.key", "tls.crt")))
    assert shop.status_of(NODES[1], "/metrics", file) == 200
    pids, cluster.down = shop.pids(), {NODES[0]}
    cluster.wait(lambda: cluster.ready.keys() & NODES == set(NODES[1:]), "the other nodes have a leader")

    change = "upgrade --set image.tag=20261231,tls.generation=2"
    assert "would stop the quorum" in shop.refusal(change)
    shop.run(*documented_task("revoke a program"))
    cluster.wait(lambda: [shop.status_of(name, "/metrics", file) for name in NODES[1:]] == [401] * 2, "it is refused")
    assert [cluster.pod(name).pid for name in NODES[1:]] == pids[1:]

    before = shop.secret("raftcoord-tls-node-0", "tls.crt")
    override = re.findall(r"--set skipCheck=[\w-]+", shop.refusal(change))[0]
    shop.run(f"{change} {override}")
    assert shop.secret("raftcoord-tls-node-0", "tls.crt") != before
    cluster.down = set()
    cluster.wait(lambda: all(cluster.ready[name].endswith(":20261231") for name in NODES), "all nodes are upgraded")


def test_failed_backup_keeps_its_reason_and_frees_the_claim(start: Start) -> None:
    shop = start(install_defaults_at_second_try)
    cluster = shop.cluster
    cluster.down = {NODES[0]}
    cluster.wait(lambda: NODES[0] not in cluster.ready, "the node is down")
    shutil.rmtree(cluster.claim("data-raftcoord-0") / NODES[0])
    cluster.down = set()
    shop.run("kubectl create job backup-1 --from=cronjob/raftcoord-backup")
    shop.run("kubectl wait --for=condition=Failed job/backup-1 --timeout=5m")
    assert re.search(r"failed with status \d+: error: ", shop.run(documented_commands("Backups")[0]))

    volumes = shop.volumes()
    shop.run(*(each.replace(NODES[1], NODES[0]) for each in documented_task("replace a lost volume")))
    shop.wait_until_ready()
    assert shop.volumes()["data-raftcoord-0"] != volumes["data-raftcoord-0"]
    before = shop.backups()
    shop.run("upgrade --set 'backup.schedule=* * * * *'")
    cluster.wait(lambda: shop.backups() != before, "a scheduled backup")
    shop.run("upgrade --set 'backup.schedule=17 * * * *'")


def test_second_ledger_needs_a_command(start: Start) -> None:
    shop = start(install_defaults_at_second_try)
    before, _ = shop.ledger()
    shop.uninstall()
    shop.run("kubectl delete pvc --all", INSTALL)
    shop.check_no_founding()
    shop.run("kubectl rollout status deploy/raftcoord-operator", "rc found")
    shop.wait_until_ready()
    assert shop.ledger()[0] != before


def test_subchart_runs_on_one_machine_with_assigned_ids_and_shared_backups(start: Start) -> None:
    shop = start(None)
    cluster, parent = shop.cluster, shop.directory / "store"
    shop.run("kubectl delete node b c; helm create store; cp -r chart store/charts/raftcoord")
    with (parent / "Chart.yaml").open("a") as file:
        file.write("dependencies: [{name: raftcoord, version: '*', condition: raftcoord.enabled}]\n")
    values = {
        "enabled": True,
        "nameOverride": "raftcoord",
        "podAntiAffinityPreset": "soft",
        "podSecurityContext": {"enabled": False},
        "backup": {"className": SHARED, "accessModes": ["ReadWriteMany"]},
    }
    with (parent / "values.yaml").open("a") as file:
        file.write(f"raftcoord: {json.dumps(values)}\n")
    for name in NODES:
        shop.site.address(f"store-{name}.store-raftcoord")
    shop.run("helm install store ./store --set replicaCount=0 --wait")  # there is no image for the parent's pods
    assert [each["port"] for each in cluster.listed("services")["store"]["spec"]["ports"]] == [80]
    assert Path(f"/proc/{cluster.pod('store-raftcoord-0').pid}").stat().st_uid == ASSIGNED_USER
    shop.run("kubectl exec deploy/store-raftcoord-operator -- raftcoord doctor")
    shop.run("kubectl create job backup-1 --from=cronjob/store-raftcoord-backup")
    cluster.wait(lambda: any(cluster.claim("store-raftcoord-backups").glob("ledger-*")), "a backup")


def test_applying_rendered_files_again_creates_one_ledger(start: Start) -> None:
    shop = start(None)
    apply = f"helm template raftcoord ./chart {IMAGE} | kubectl apply -f -"
    shop.run(apply, apply)
    shop.wait_until_ready()
    before = shop.ledger()
    shop.run(apply)
    assert shop.ledger() == before
    shop.lose_volumes(*NODES)
    shop.run("kubectl delete --cascade=foreground deploy/raftcoord-backups job/raftcoord-prepare", apply)
    shop.check_no_founding()
