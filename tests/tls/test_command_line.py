"""raftcoord certs, and the start of a cluster with TLS."""

import base64
import json
import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftcoord import COMMIT, Client, RaftcoordError, TxId
from raftcoord.config import Config
from raftcoord.processes.certificates import enable_tls
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.rpc import blocking
from raftcoord.tls import issued, listing
from raftcoord.tls.keyring import Keyring
from raftcoord_cli.main import main
from tests.support.until import until


def run(*arguments: str, code: int = 0, given: str = "") -> Result:
    result = CliRunner().invoke(main, list(arguments), input=given, prog_name="raftcoord")
    assert result.exit_code == code, result.output
    return result


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A cluster.yaml without TLS. Running nodes are stopped after the test."""
    write_local_config(tmp_path, nodes=1)
    monkeypatch.chdir(tmp_path)
    yield tmp_path
    LocalCluster(Config.load("cluster.yaml")).stop_all()


@pytest.mark.cluster
def test_tls_cluster_starts_and_rotates_authority(directory: Path) -> None:
    run("up", "-d", "--tls")
    assert "\ntls: certs\n" in (directory / "cluster.yaml").read_text()
    config = Config.load("cluster.yaml")
    with Client.from_config(config) as client:
        assert client.decide(TxId.new(), COMMIT).committed
    assert "expires soon" not in run("certs", "show").output
    assert all((path.stat().st_mode & 0o077) == 0 for path in (directory / "certs").iterdir())
    output = run("certs", "rotate").output
    assert "step 1 of 3" in output
    assert "reloaded by the nodes on this machine: n1" in output
    output = _until_ready(2)
    assert "reissued" in output
    output = _until_ready(3)
    assert "these files trust only the new authority" in output
    assert "delete" not in output  # authority.pem has the new authority's key
    assert json.loads(run("status", "-o", "json").output)["leader"] == "n1"


def _until_ready(number: int) -> str:
    """Carry out the next step as soon as the node has read the files of the previous one."""

    def rotated() -> str:
        result = CliRunner().invoke(main, ["certs", "rotate", "-y"], prog_name="raftcoord")
        refused.append("nothing was changed, because n1 would be cut off" in result.output)
        return result.output if result.exit_code == 0 else ""

    refused: list[bool] = []
    output = until(rotated, "the node has read its files")
    assert all(refused[:-1])
    assert f"step {number} of 3" in output
    return output


@pytest.mark.cluster
def test_rotation_step_that_would_cut_off_node_is_refused(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run("up", "-d", "--tls")
    monkeypatch.setattr(LocalCluster, "reload", lambda _: [])  # as if it ran on another machine
    run("certs", "rotate")
    assert "Copy node.n1.pem to the corresponding nodes" in run("certs", "rotate", "-y", code=2).output


@pytest.mark.cluster
def test_enabling_tls_requires_stopped_nodes(directory: Path) -> None:
    run("up", "-d")
    before = (directory / "cluster.yaml").read_text()
    for command in (("up", "-d", "--tls"), ("certs", "init")):
        assert "stop them first: raftcoord down" in run(*command, code=2).output
    assert (directory / "cluster.yaml").read_text() == before


def test_certs_show_lists_issued_credentials(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "run: raftcoord certs init" in run("certs", "show", code=2).output
    assert "does not say where certificates are" in run("certs", "issue", "client:shop", code=2).output
    run("certs", "init")
    assert "nothing was changed" in run("certs", "init").output
    for who, says in (
        ("shop", "write ROLE:NAME"),
        ("boss:ann", "write ROLE:NAME"),
        ("client:A", "not a name"),
        ("node:n9", "'n9'"),
    ):
        assert says in run("certs", "issue", who, code=2).output
    run("certs", "issue", "client:shop", "--days", "10")
    run("certs", "issue", "observer:grafana", "--token")
    rows = {row["who"]: row for row in json.loads(run("certs", "show", "-o", "json").output)["credentials"]}
    assert rows.keys() >= {"node:n1", "client:shop", "observer:grafana"}
    assert not any(row["fault"] for row in rows.values())
    assert "expires soon" in run("certs", "show").output
    monkeypatch.setattr(listing, "wall_ms", lambda: 1000 * rows["observer:grafana"]["expires_s"] + 1)
    assert "it has expired" in run("certs", "show", code=2).output


@pytest.mark.nightly
@pytest.mark.cluster
def test_certificates_are_renewed_and_revoked_while_node_runs(
    directory: Path,
) -> None:
    run("up", "-d", "--tls")
    config = Config.load("cluster.yaml")
    node, shop = directory / "certs" / "node.n1.pem", directory / "certs" / "client.shop.pem"
    run("certs", "issue", "node:n1", "client:shop", "--days", "10")
    before = node.read_text()
    output = run("up", "-d", "--tls").output
    assert "issued 1 certificate" in output
    assert "invalid, or expiring soon: client:shop; run raftcoord certs show for details" in output
    assert node.read_text() != before
    assert "issued" not in run("up", "-d", "--tls").output
    with Client.from_config(config, credentials=shop) as client:
        assert client.decide(TxId.new(), COMMIT).committed
        output = run("certs", "revoke", "client:shop", "client:mistyped").output
        assert "revoked 1 certificate or token of client:shop\n" in output
        assert "there was nothing to revoke for client:mistyped" in output
        assert "reloaded by the nodes on this machine: n1" in output
        until(lambda: "its certificate was revoked" in _refusal(client), "the node refuses the client")
    shown = run("certs", "show", "-o", "json", code=2).output
    assert "it was revoked; issue a new one: raftcoord certs issue client:shop" in shown
    assert "there was nothing to revoke" in run("certs", "revoke", "client:shop").output
    assert "write ROLE:NAME" in run("certs", "revoke", "shop", code=2).output


def _refusal(client: Client) -> str:
    try:
        client.decide(TxId.new(), COMMIT, timeout=0.5)
    except RaftcoordError as error:
        return str(error)
    return ""


@pytest.mark.nightly
@pytest.mark.cluster
def test_expired_token_ends_its_connection_without_reload(directory: Path) -> None:
    run("up", "-d", "--tls")
    run("certs", "issue", "--token", "client:shop")
    tokens = directory / "certs" / "tokens"
    [token] = issued.read(tokens.parent, issued.TOKENS)
    tokens.write_text(f"{token._replace(expires_s=int(time.time()) + 5)}\n")
    config = Config.load("cluster.yaml")
    LocalCluster(config).reload()
    place, tls = config.node("n1").client, Keyring(directory / "certs" / "client.shop.token")
    hello = {"name": "t", **tls.hello_fields}
    given = {"role": "client", "details": hello, "max_frame_bytes": 1 << 20, "label": "t", "timeout": 5}
    conn, _ = blocking.dial(place.host, place.port, tls=tls.dialer("n1"), **given)  # type: ignore[arg-type]

    def is_closed() -> bool:
        conn.poll_input()
        return conn.closed

    until(is_closed, "the node has closed the connection")


def test_participant_exits_with_wrong_credentials(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run("certs", "init")
    start = ("participant", "run", "--name", "till", "--db", "till.db")
    assert "issue it: raftcoord certs issue participant:till" in run(*start, code=2).output
    run("certs", "issue", "client:shop")
    monkeypatch.setenv("RAFTCOORD_CREDENTIALS", "certs/client.shop.pem")
    assert "is for client:shop, and participant:till needs its own" in run(*start, code=2).output


@pytest.mark.cluster
@pytest.mark.slow("the demo kills a leader and a bank")
@pytest.mark.nightly
def test_demo_passes_with_tls() -> None:
    result = run("demo", "--tls", "--nodes", "1", "--count", "60", "-o", "json")
    assert json.loads(result.output)["held"] is True


def test_cluster_yaml_stays_private_while_tls_is_added(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = write_local_config(tmp_path)
    assert config.path is not None
    config.path.chmod(0o600)
    modes = []
    chmod = Path.chmod

    def seen(path: Path, mode: int) -> None:
        modes.append(path.stat().st_mode & 0o777)
        chmod(path, mode)

    monkeypatch.setattr(Path, "chmod", seen)
    before = os.umask(0o022)
    try:
        enable_tls(config)
    finally:
        os.umask(before)
    assert modes == [0o600]


def test_init_creates_only_missing_credential_lists(directory: Path) -> None:
    revoked, tokens = directory / "certs" / "revoked", directory / "certs" / "tokens"
    run("certs", "init")
    assert revoked.read_text() == tokens.read_text() == ""
    run("certs", "issue", "--token", "observer:grafana")
    revoked.unlink()  # as in a directory of release 0.2.0
    assert "created revoked" in run("certs", "init").output
    assert revoked.read_text() == ""
    assert "observer:grafana" in tokens.read_text()


def test_advice_for_missing_name_keeps_older_option(directory: Path) -> None:
    assert "certs revoke client:NAME" in run("certs", "revoke", code=2).output
    assert "certs revoke --older client:NAME" in run("certs", "revoke", "--older", code=2).output


def test_show_lists_symlinked_certificates(directory: Path) -> None:
    run("certs", "init")
    path = directory / "certs" / "node.n1.pem"
    path.symlink_to(path.rename(directory / "mounted"))
    assert "node:n1" in run("certs", "show").output


def test_show_lists_moved_and_replaced_certificates_until_revoked(directory: Path) -> None:
    def others() -> list[str]:
        return [row["who"] for row in json.loads(run("certs", "show", "-o", "json").output)["other_certificates"]]

    run("certs", "init")
    run("certs", "issue", "client:moved", "client:renewed", "client:renewed")
    for name in ("client.moved.pem", "node.n1.pem"):
        (directory / "certs" / name).rename(directory / name)
    assert "client:moved" in run("certs", "show").output
    assert others() == ["client:moved", "client:renewed"]
    issued.add_revoked(directory / "certs", issued.read(directory / "certs", issued.ISSUED)[-3:-1])
    assert others() == []


@pytest.mark.parametrize("uses_url", [False, True])
def test_secret_given_as_path_is_not_printed(uses_url: bool, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run("certs", "init")
    run("certs", "issue", "--token", "client:shop")
    key = (directory / "certs" / "node.n1.pem").read_text()
    token = (directory / "certs" / "client.shop.token").read_text()
    if uses_url:
        monkeypatch.setenv("RAFTCOORD_URL", f"raftcoord://{Config.load('cluster.yaml').node('n1').client}")
    secrets = [key, key.replace("\n", "\\n"), token, token.split()[0]]
    secrets += [base64.b64encode(each.encode()).decode() for each in (key, token)]
    for secret in secrets:
        monkeypatch.setenv("RAFTCOORD_CREDENTIALS", secret)
        for command in ("status", "doctor", "txn ls", "participant run --name till --db till.db"):
            output = CliRunner().invoke(main, command.split(), catch_exceptions=False).output
            assert "instead of a path" in " ".join(output.split()), command
            assert not any(secret[at : at + 16] in output for at in range(len(secret) - 16)), command
