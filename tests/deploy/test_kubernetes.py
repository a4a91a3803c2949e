"""The documented commands operate the chart while the shop takes orders. `pytest -s` prints each step."""

from __future__ import annotations

import json
import re
import secrets
import shutil
import ssl
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.deploy.application import Application, http_status, place_order, readable_keys
from tests.deploy.files import CHART, DEPLOY, documented_commands, documented_task
from tests.deploy.kubernetes import BAD_TAG, Kubernetes
from tests.deploy.sandbox import Site
from tests.releases.sources import unpack

pytestmark = [pytest.mark.nightly, pytest.mark.cluster]

WITH_MANIFESTS = "c087821b"
"""Release 0.5.0."""

NODES = ["raftcoord-0", "raftcoord-1", "raftcoord-2"]
STOCK = 1_000_000
SHELL = ("python", "manage.py", "shell", "-v0", "-c")


class Installation:
    """Runs an operator's commands in a copy of docs/deploy."""

    def __init__(self, site: Site, application: Application) -> None:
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
        self.run(command, code=1)
        reason = self.run("kubectl logs job/raftcoord-prepare")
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

    def back_up(self) -> None:
        name = f"backup-{secrets.token_hex(2)}"
        self.run(f"kubectl create job {name} --from=cronjob/raftcoord-backup")
        self.run(f"kubectl wait --for=condition=Complete job/{name}")

    def lose_volumes(self, *nodes: str) -> None:
        self.run(*(f"kubectl delete --wait=false pvc/data-{each} pod/{each}" for each in nodes))
        self.wait_until_running(*nodes)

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
                    status = place_order(self.site.address(pod), secrets.token_hex())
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
        audit = self.run("rc doctor --audit")
        (summary,) = re.findall(r"^\d+ contradictions?;.*", audit, re.MULTILINE)
        print(f"audit: {summary}")
        assert summary.startswith("0 "), audit


@pytest.fixture
def shop(site: Site, application: Application) -> Installation:
    return Installation(site, application)


def install(shop: Installation) -> None:
    print("\n== install")
    assert "RAFTCOORD_URL" in shop.run(*documented_commands("Kubernetes"))
    assert shop.ledger()[1] == NODES


def test_ledger_with_default_values_survives_uninstall(shop: Installation) -> None:
    print("\n== install with only an image name, uninstall, and install again")
    command = "helm install raftcoord ./chart --set image.repository=registry.example.com/raftcoord --wait"
    print(shop.run(command))
    before = shop.ledger()
    shop.run("helm uninstall raftcoord --wait", "kubectl get pvc/raftcoord-backups secret/raftcoord-authority", command)
    assert shop.ledger() == before
    shop.run("kubectl exec raftcoord-0 -- raftcoord doctor", "rc doctor")
    assert "would replace this installation's authority" in shop.run("upgrade --set tls.issuerRef.name=ca", code=1)


def test_chart_installs_upgrades_and_renews(shop: Installation, application: Application) -> None:
    cluster = shop.cluster
    install(shop)
    application.check_orders(cluster.pod("shop"))
    shop.fill_stock()
    authority = shop.secret("raftcoord-authority", "authority.pem")

    with shop.step("upgrade, first to an image whose nodes do not start"):
        cluster.fewest_ready_nodes = 3
        upgrade, rollout = documented_task("upgrade")
        shop.run(upgrade.replace("TAG", BAD_TAG))
        shop.run(f"{rollout} --timeout=5s", code=1)
        assert [name in cluster.ready for name in NODES] == [True, True, False]
        shop.run(upgrade.replace("TAG", "next"), rollout)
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
    shop.run("kubectl delete secret raftcoord-authority")
    assert "raftcoord-authority is missing" in shop.refusal("upgrade --set cluster=shop")


def test_chart_grows_shrinks_and_replaces_a_volume(shop: Installation) -> None:
    install(shop)
    shop.fill_stock()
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

    with shop.step("lose one volume, and try to upgrade before it is replaced"):
        delete, replace = documented_task("replace a lost volume")
        shop.run(delete)
        assert "would stop the quorum" in shop.refusal("upgrade --set image.tag=next")
        shop.run(replace)
        shop.wait_until_ready()


def test_chart_recovers(shop: Installation) -> None:
    install(shop)
    shop.fill_stock()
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


def test_chart_restores(shop: Installation) -> None:
    install(shop)
    shop.fill_stock()
    before, restore = shop.ledger(), documented_commands("Restore")

    with shop.step("lose all volumes, install again, and restore", has_outage=True):
        shop.back_up()
        shop.lose_volumes(*NODES)
        shop.run("helm uninstall raftcoord", documented_commands("Kubernetes")[1].removesuffix(" --wait"))
        assert "raftcoord-found" not in shop.cluster.kubectl("get", "jobs")
        shop.wait_until_running(*NODES)
        shop.cluster.wait(lambda: "raftcoord restore" in shop.cluster.pod(NODES[0]).log.read_text(), "the advice")
        assert shop.cluster.ready.keys().isdisjoint(NODES)
        shop.run(*restore[:2])
        (ledger,) = shop.cluster.claim("data-raftcoord-0").glob("raftcoord-0/node.db")
        restored = ledger.stat().st_ino
        shop.run("upgrade")  # with the value still set
        shop.run("kubectl wait --for=jsonpath={.status.failed} job/raftcoord-repair-3")
        assert ledger.stat().st_ino == restored
        shop.run(*restore[2:])
        shop.wait_until_ready()
        assert shop.ledger() == before
        shop.record_missing_outcomes()


def test_chart_adopts_the_manifests(shop: Installation, site: Site) -> None:
    cluster, old = shop.cluster, unpack(WITH_MANIFESTS, site.volume("release"), "cli", "docs")
    manifests = shutil.copytree(old / "docs" / "deploy" / "kubernetes", site.directory / "kubernetes")
    shutil.copy(shop.directory / "raftcoord.env", manifests)
    for path in (manifests / "web.yaml", manifests / "worker.yaml"):
        path.write_text(path.read_text().replace("replicas: 2", "replicas: 1"))
    kustomization = manifests / "kustomization.yaml"
    kustomization.write_text(re.sub("newTag: .*", "newTag: old", kustomization.read_text()))
    cluster.releases = {f"registry.example.com/{name}:old": old for name in ("raftcoord", "shop")}
    page = (old / "docs" / "operations" / "containers.md").read_text()
    cluster.script(manifests, page.partition("cd docs/deploy/kubernetes\n")[2].partition("```")[0])
    (shop.directory / "certs").symlink_to(manifests / "certs")
    shop.wait_until_ready()
    shop.fill_stock()
    before = shop.ledger()

    with shop.step("move from the 0.5.0 manifests"):
        cluster.fewest_ready_nodes = 3
        shop.run(*documented_commands("Move to the Helm chart"), "kubectl rollout status deploy/shop")
        assert not [image for name, image in cluster.ready.items() if name in NODES and image.endswith(":old")]
        assert (shop.ledger(), cluster.fewest_ready_nodes) == (before, 2)
        assert "raftcoord-found" not in cluster.kubectl("get", "jobs")
        shop.back_up()
