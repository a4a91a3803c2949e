"""raftcoord node invite and node join."""

import dataclasses
import json
import shutil
import signal
import socket
import sqlite3
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from raftcoord import COMMIT, Client, State, TxId
from raftcoord.admin.joining import joiner
from raftcoord.admin.joining.addresses import AddressOptions
from raftcoord.admin.joining.tokens import JoinToken
from raftcoord.config import Address, Config
from raftcoord.errors import ConfigError
from raftcoord.tls.authority import Authority
from raftcoord.tls.keyring import Keyring
from raftcoord.tls.principals import Principal, current_user_name
from tests.admin.joining.site import Site, run, running, token_of
from tests.support.ports import CLOSED_PORT
from tests.support.until import until

TOKEN = JoinToken(bytes(range(32)), bytes(range(16)), 1_700_000_000, Address("127.0.0.1", CLOSED_PORT))


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with running(tmp_path) as made:
        yield made


def files_in(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_whitespace_in_token_is_ignored() -> None:
    text = TOKEN.text
    assert JoinToken.parse(f" raftcoord node join {text[:4]} {text[4:50]}\r\n\t\u00a0{text[50:]}\n") == TOKEN


def test_every_truncated_or_mistyped_token_is_refused() -> None:
    text = TOKEN.text
    for at in range(len(text) - 1):
        for wrong in (text[: at + 1], text[at + 1 :], text[:at] + "ab"[text[at] == "a"] + text[at + 1 :], f"{text}é"):
            with pytest.raises(ConfigError, match=r"not a join token|truncated or mistyped"):
                JoinToken.parse(wrong)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_expired_token_in_file_is_refused(encoding: str, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text(f"{TOKEN.text}\r\n", encoding=encoding)
    assert "the token expired at" in run(*Site(tmp_path).join("new", "--token-file", str(file)), ok=False)
    assert list(tmp_path.iterdir()) == [file]


def test_token_file_in_utf_16_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text(TOKEN.text, encoding="utf-16")
    assert "token:1: not UTF-8" in run(*Site(tmp_path).join("new", "--token-file", str(file)), ok=False)


def test_join_does_not_overwrite_other_node_directory(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    assert "files of another node" in run(*Site(tmp_path).join(".", TOKEN.text), ok=False)


@pytest.mark.cluster
@pytest.mark.slow("it starts nodes and commands")
def test_local_node_grows_to_three_nodes(site: Site) -> None:
    database = site.root / "private-name.db"
    sqlite3.connect(database).close()
    with Client.local(site.first, {"shop": f"sqlite:///{database}"}) as program:
        assert program.resolve(site.txid).state is State.COMMITTED
        inviter = site.start(site.invite("--why", "growth"))
        token = token_of(inviter)
        assert "the members are n1, n2" in run(*site.join("second", "-d", token[:30], f"\n{token[30:]}"))
        assert (token_of(inviter), inviter.wait()) == ("", 0)
        assert "already used" in run(*site.join("third", "-d", token), ok=False)

        inviter = site.start(site.invite())
        newer = token_of(inviter)
        assert "already used" in run(*site.join("third", "-d", token), ok=False)
        assert "a new directory" in run(*site.join("second", "-d", newer), ok=False)
        assert "n1, n2, n3" in run(*site.join("third", "-d"), RAFTCOORD_JOIN_TOKEN=newer)
        assert inviter.wait() == 0

        second = site.root / "second"
        key = (second / "certs/node.n2.pem").read_bytes().splitlines()[2]
        assert not any(key in content for content in files_in(site.first).values())
        assert not any(b"private-name" in content for content in files_in(second).values())
        assert {path.name for path in (second / "certs").iterdir()} == {"node.n2.pem", "revoked", "tokens"}
        invited, joined, added = site.audit_log()[:3]
        assert ("n2 invited" in invited, "n2 joins from" in joined, "add of node n2" in added) == (True, True, True)
        assert invited.endswith(current_user_name())

        assert "n3" in until(lambda: run("status", "-c", str(second)), "status accepts the node's certificate")
        run("node", "kill", "n2", "-c", str(second))
        assert "match --address" in run(*site.join("second", "-d", token, "--address", "localhost"), ok=False)
        assert "n1, n2, n3" in run(*site.join("second", "-d", token))
        assert program.decide(TxId.new(), COMMIT).committed
        sqlite3.connect(site.root / "later.db").close()
        Client.local(site.first, {"later": f"sqlite:///{site.root}/later.db"}).close()  # its resolver needs TLS too
        run("down", "-c", str(site.first))
        assert until(lambda: program.decide(TxId.new(), COMMIT).committed, "the program uses the new nodes")
        assert program.resolve(site.txid).state is State.COMMITTED

    # A copy of the authority renews a certificate without the first machine.
    shutil.copytree(site.first / "certs", site.root / "laptop/certs")
    shutil.copy(site.root / "third/cluster.yaml", site.root / "laptop")
    before = Keyring(second / "certs/node.n2.pem").held.serial
    where = ["--address", "127.0.0.1", "--port", site.port, "-c", str(site.root / "laptop")]
    inviter = site.start(["node", "invite", "n2", "--renew", *where])
    renewal = token_of(inviter)
    assert "the directory of node n2" in run(*site.join("third", renewal), ok=False)
    assert run(*site.join("second", renewal)) == "node n2 has a new certificate\n"
    assert inviter.wait() == 0
    assert Keyring(second / "certs/node.n2.pem").held.serial != before
    assert "revoked 1 " in run("certs", "revoke", "node:n2", "--older", *where[-2:])
    assert "voting member" in run(*site.join("second", "-d", token))


@pytest.mark.cluster
@pytest.mark.slow("it starts a node and commands")
def test_refused_join_changes_nothing(site: Site) -> None:
    assert "--address HOST" in run("node", "invite", "-c", str(site.first), ok=False)
    assert "a member already" in run(*site.invite("n1"), ok=False)
    assert "--peer-port" in run(*site.invite("--peer-port", site.port), ok=False)
    assert Config.load(site.first).tls is None

    assert "the token has expired" in run(*site.invite("--minutes", "0.01"), ok=False)
    certs = site.first / "certs"
    assert "only an operator" in run(*site.invite(), ok=False, RAFTCOORD_CREDENTIALS=str(certs / "client.local.pem"))

    inviter = site.start(site.invite())
    cancelled = token_of(inviter)
    inviter.send_signal(signal.SIGINT)
    inviter.wait()
    token = JoinToken.parse(token_of(site.start(site.invite())))
    before = files_in(certs), site.audit_log()
    with socket.create_connection(("127.0.0.1", int(site.port))):  # a silent connection does not delay others
        assert "was cancelled" in run(*site.join("new", "-d", cancelled), ok=False)
    foreign = dataclasses.replace(token, fingerprint=TOKEN.fingerprint)
    assert "for another cluster" in run(*site.join("new", "-d", foreign.text), ok=False)
    assert "without a port" in run(*site.join("new", "-d", token.text, "--address", "127.0.0.1:1"), ok=False)
    assert "in use" in run(*site.join("new", "-d", token.text, "--http-port", site.port), ok=False)
    assert (files_in(certs), site.audit_log()) == before

    peer, client = map(int, site.join("second")[-3::2])
    joiner.join(token, site.root / "second", AddressOptions(peer_port=peer, client_port=client))
    assert "already used by the node at" in run(*site.join("new", "-d", token.text), ok=False)
    assert not (site.root / "new").exists()


@pytest.mark.cluster
@pytest.mark.nightly
def test_joined_node_follows_ca_rotation(site: Site) -> None:
    inviter = site.start(site.invite())
    run(*site.join("second", "-d", token_of(inviter)))
    assert inviter.wait() == 0
    for step in (1, 2, 3):
        assert f"step {step} of 3" in until(lambda: run("certs", "rotate", "-y", "-c", str(site.first)))
        inviter = site.start(site.invite("n2", "--renew"))
        run(*site.join("second", token_of(inviter)))
        assert inviter.wait() == 0
    assert len(Keyring(site.root / "second/certs/node.n2.pem").held.authorities) == 1
    with Client.from_config(site.first) as client:
        assert client.decide(TxId.new(), COMMIT).committed


def test_node_certificate_cannot_impersonate_inviter(tmp_path: Path) -> None:
    authority = Authority.init(tmp_path / "certs", "demo")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(authority.issue(Principal.parse("node:n1")))

    def serve() -> bytes:
        with listener.accept()[0] as plain, suppress(OSError):
            plain.sendall(json.dumps({"authority": authority.certificate}).encode() + b"\n")
            with context.wrap_socket(plain, server_side=True) as connection:
                return connection.recv(4096)
        return b""

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as thread:
        listener.settimeout(30)
        received = thread.submit(serve)
        token = dataclasses.replace(TOKEN, fingerprint=authority.fingerprint, inviter=Address(*listener.getsockname()))
        assert "for another cluster" in run(*Site(tmp_path).join("new", token.text, "--address", "127.0.0.1"), ok=False)
    assert received.result() == b""
