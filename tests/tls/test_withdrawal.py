"""The procedures that withdraw credentials, with a node that does not share the admin directory."""

import http.client
import json
import shutil
import ssl
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import requests
from click.testing import CliRunner

from raftcoord.admin.doctor.findings import Severity
from raftcoord.admin.doctor.runner import run_checks
from raftcoord.config import Config
from raftcoord.processes.local_cluster import LocalCluster
from raftcoord.processes.ports import find_free_ports
from raftcoord.tls.keyring import Keyring
from raftcoord.tls.principals import current_user_name
from raftcoord_cli.main import main
from tests.support.until import until

pytestmark = pytest.mark.cluster

OPERATOR = f"operator:{current_user_name()}"
OPERATOR_FILE = f"operator.{current_user_name()}.pem"


class Site:
    """An admin directory, a copy of its first credentials in ``old``, and the directory of the node n1."""

    def __init__(self, root: Path) -> None:
        self.admin = root / "admin"
        self.admin.mkdir()
        peer, client, self.address = (f"127.0.0.1:{port}" for port in find_free_ports(3))
        node = {"name": "n1", "peer": peer, "client": client, "http": self.address}
        (self.admin / "cluster.yaml").write_text(f"cluster: shop\ndata_dir: data\nnodes: [{json.dumps(node)}]\n")
        self.certs("init")
        self.certs("issue", "client:shop")
        self.certs("issue", "--token", OPERATOR, "observer:grafana")
        self.old = shutil.copytree(self.admin / "certs", root / "old")
        self.host = root / "host"
        (self.host / "certs").mkdir(parents=True)
        self.config = Config.load(shutil.copy(self.admin / "cluster.yaml", self.host))
        self.cluster = LocalCluster(self.config, throwaway=True)
        self.install("node.n1.pem", "tokens", "revoked")

    def certs(self, *arguments: str, code: int = 0) -> str:
        result = CliRunner().invoke(main, ["certs", *arguments, "-c", str(self.admin / "cluster.yaml")])
        assert result.exit_code == code, result.output
        return result.output

    def install(self, *names: str) -> None:
        for name in names:
            shutil.copy(self.admin / "certs" / name, self.host / "certs")
        self.cluster.reload()

    def get_status(self, credentials: Path) -> str:
        """Return the node's status, or "" if it refuses the credentials. The node's certificate is not verified."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        headers = {}
        if credentials.suffix == ".token":
            headers["Authorization"] = f"Bearer {credentials.read_text().split()[0]}"
        else:
            context.load_cert_chain(credentials)
        with closing(http.client.HTTPSConnection(self.address, context=context, timeout=60)) as connection:
            try:
                connection.request("GET", "/v1/node", headers=headers)
                response = connection.getresponse()
            except ssl.SSLError, ConnectionError:
                return ""
            body = response.read().decode()
        return body if response.status == 200 else ""

    def accepted(self, directory: Path) -> list[str]:
        """Return the suffix of each credentials file in ``directory`` that the node accepts."""
        paths = [*directory.glob("*.*.pem"), *directory.glob("*.token")]
        return [path.suffix for path in paths if self.get_status(path)]

    def has_current_certificate(self) -> bool:
        path = self.admin / "certs" / "node.n1.pem"
        held = Keyring(path).held
        loaded = json.loads(self.get_status(path) or "{}").get("certificate", {})
        return loaded.get("issuer") == held.issuer and tuple(loaded["authorities"]) == held.authorities


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    made = Site(tmp_path)
    made.cluster.start("n1")
    try:
        until(made.has_current_certificate)
        yield made
    finally:
        made.cluster.kill("n1")


def test_rotation_keeps_tokens_and_its_advice_ends_them(site: Site) -> None:
    for _ in range(3):
        output = site.certs("rotate", "-y")
        site.install("node.n1.pem")
        until(site.has_current_certificate)
    assert site.accepted(site.old) == [".token"] * 2
    assert "authorities.crt" in output
    for line in output.splitlines():
        if line.startswith("  raftcoord certs "):
            site.certs(*line.split()[2:])
    assert site.accepted(site.old) == []
    site.install("tokens")
    until(lambda: site.accepted(site.admin / "certs") == [".pem"] * 3 + [".token"] * 2)


def test_replaced_token_works_until_node_has_new_list(site: Site) -> None:
    old = site.old / "observer.grafana.token"
    assert "copy the file 'tokens' to every node" in " ".join(site.certs("renew", "--help").split())
    assert f"needs a copy of {site.admin}/certs/tokens" in site.certs("issue", "--token", "observer:grafana")
    assert site.get_status(old)
    site.install("tokens")
    until(lambda: not site.get_status(old))
    assert site.get_status(site.admin / "certs" / old.name)


def test_nothing_in_lost_directory_works_after_its_replacement(site: Site) -> None:
    shutil.rmtree(site.admin)
    site.admin.mkdir()
    for path in site.host.glob("cluster.yaml*"):
        shutil.copy(path, site.admin)
    assert f"copy {site.admin}/certs/tokens" in site.certs("init", "--new-authority")
    site.install("node.n1.pem")
    until(site.has_current_certificate)
    assert site.accepted(site.old) == [".token"] * 2
    site.install("tokens")
    until(lambda: not site.accepted(site.old))
    assert site.accepted(site.admin / "certs") == [".pem"] * 2


def test_revoke_reports_local_node_that_cannot_reload(tmp_path: Path) -> None:
    site = Site(tmp_path)
    cluster = LocalCluster(Config.load(site.admin / "cluster.yaml"), throwaway=True)
    cluster.start("n1")
    try:
        until(site.has_current_certificate)
        key = site.admin / "certs" / "node.n1.pem"
        key.chmod(0o644)
        assert "node n1 has not confirmed" in site.certs("revoke", "client:shop")
        key.chmod(0o600)
        assert "every node has all revocations" in site.certs("revoke", "--resend")
        assert not site.get_status(site.old / "client.shop.pem")
    finally:
        cluster.kill("n1")


def test_revoking_own_certificate_reaches_node(site: Site) -> None:
    assert "every node has all revocations" in site.certs("revoke", OPERATOR)
    assert not site.get_status(site.old / OPERATOR_FILE)
    assert "node n1 has not confirmed" in site.certs("revoke", "client:shop")
    site.certs("issue", OPERATOR)
    site.certs("revoke", "--resend")
    assert not site.get_status(site.old / "client.shop.pem")
    assert "it was revoked" in site.certs("show", "-o", "json", code=2)
    (site.admin / "certs" / "client.shop.pem").unlink()
    assert "client:shop" not in site.certs("show")


def test_doctor_stops_warning_when_mode_is_repaired(site: Site) -> None:
    def warns() -> bool:
        return any(row.check == "revocations" for row in run_checks(Config.load(site.admin / "cluster.yaml")).rows)

    (site.host / "certs" / "revoked").chmod(0o644)
    until(warns)
    (site.host / "certs" / "revoked").chmod(0o600)
    until(lambda: not warns())


def test_http_caller_recovers_after_renewal(site: Site) -> None:
    url = f"https://{site.address}/v1/node"
    with requests.Session() as session:
        session.trust_env = False
        session.cert = str(site.admin / "certs" / "client.shop.pem")
        session.verify = str(site.admin / "certs" / "authorities.crt")
        assert session.get(url).status_code == 200
        site.certs("issue", "client:shop")
        site.certs("revoke", "--older", "client:shop")
        assert session.get(url).status_code in (200, 401)  # 200 if the idle connection has timed out
        assert session.get(url).status_code == 200


def test_unusable_local_tokens_do_not_hide_missed_revocation(site: Site) -> None:
    site.certs("issue", "--token", "observer:grafana")
    (site.admin / "certs" / "tokens").chmod(0o644)
    rows = run_checks(Config.load(site.admin / "cluster.yaml")).rows
    assert {row.subject for row in rows if row.check == "revocations"} == {"cluster", "node n1"}


def test_doctor_warns_about_unusable_lists(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTCOORD_CREDENTIALS", str(site.old / OPERATOR_FILE))
    for name in ("revoked", "tokens"):
        (site.host / "certs" / name).chmod(0o644)
    rows = run_checks(site.config).rows
    found = [row.verdict for row in rows if (row.subject, row.check) == ("cluster", "revocations")]
    assert found == [Severity.WARNING] * 2
    admin = Config.load(site.admin / "cluster.yaml")
    [row] = until(lambda: [row for row in run_checks(admin).rows if row.check == "revocations"])
    assert (row.subject, row.verdict) == ("node n1", Severity.WARNING)
