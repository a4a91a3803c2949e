"""Bad input on a running cluster: one sentence with the next step, the right exit code, and no change."""

import json
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import msgpack
import pytest

from raftcoord import limits, testing
from raftcoord.config import Address, Config
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.processes.local_cluster import write_local_config
from raftcoord.rpc.hello import PROTOCOL_VERSION
from raftcoord.storage.node_db import NodeDb
from raftcoord.types import TxId
from tests.support.shell import Shell, Site
from tests.support.until import until

pytestmark = pytest.mark.cluster

WAIT_S = 120.0


@pytest.fixture(autouse=True)
def _unharmed(site: Site) -> Iterator[None]:
    """After each test every node runs with its participants, and anna's balance is unchanged."""
    yield
    site.settle()
    assert site.client.submit({"bank-a": [{"op": "expect", "key": "anna", "amount": 30}]})


def add(amount: object, key: str = "anna") -> list[dict[str, object]]:
    return [{"op": "add", "key": key, "amount": amount}]


@pytest.mark.parametrize(
    ("branches", "says"),
    [
        ({"bank-z": add(1)}, "participant 'bank-z' is not connected to this node: start it, or correct the name"),
        ({"bank-a": add(1), "bank-z": add(1)}, "participant 'bank-z' is not connected to this node"),
        ({"bank-a": {"steal": 5}}, "must be a list of operations such as"),
        (
            {"bank-a": [{"op": "steal", "key": "anna"}]},
            "unknown op 'steal'; 'op' must be one of add, set, delete, expect",
        ),
        ({"bank-a": add(1, "carol")}, "account 'carol' does not exist; create it"),
        ({"bank-a": add(1.5)}, "amount 1.5 is not an integer: use whole cents"),
        ({"bank-a": add("1")}, "amount '1' is not an integer: use whole cents"),
        ({"bank-a": add(2**63 - 1)}, "account 'anna' has a balance of 30; adding 9223372036854775807"),
    ],
)
def test_invalid_payload_aborts_with_reason(site: Site, branches: dict[str, Any], says: str) -> None:
    outcome = site.json("submit", "-", "--timeout", "1", stdin={"branches": branches}, code=3)
    assert outcome["state"] == "ABORTED"
    assert says in outcome["reason"]


def test_reused_txid_is_rejected(site: Site) -> None:
    txid = str(TxId.new())
    assert site.run("submit", "-", "--txid", txid, stdin={"branches": {"bank-a": add(0)}}).code == 0
    says = site.refusal("submit", "-", "--txid", txid, stdin={"branches": {"bank-a": add(1)}})
    assert f"txid {txid} was used before, by another transaction: COMMITTED, with bank-a" in says
    assert "a new txid would run it twice" in says


def frame(body: bytes) -> bytes:
    return len(body).to_bytes(4, "big") + body


def request(*message: object) -> bytes:
    return frame(msgpack.packb(message))


MALFORMED = {
    "not MessagePack": frame(b"\xc1"),
    "another protocol": b"GET / HTTP/1.1\r\n\r\n",
    "too long": (1 << 30).to_bytes(4, "big") + b"x",
    "cut off": frame(b"x" * 100)[:50],
    "nested deeply": frame(b"\x91" * 5000 + b"\x00"),
    "before the hello": request(0, 1, "submit", []),
    "an answer to nothing": request(1, 7, None, 1),
}


def send_raw(address: Address, sent: bytes) -> bytes:
    """Send raw bytes and return everything received until the node closes the connection."""
    with socket.create_connection(
        (address.host, address.port), timeout=limits.ConnectionBounds.hello_ms_max / 2000
    ) as client:
        client.sendall(sent)
        if sent == MALFORMED["cut off"]:
            client.shutdown(socket.SHUT_WR)
        received = b""
        try:
            while chunk := client.recv(65_536):
                received += chunk
        except ConnectionResetError:
            pass
        return received


@pytest.mark.parametrize("port", ["client", "peer"])
def test_malformed_frame_closes_connection_and_logs_once(site: Site, port: str) -> None:
    node = site.config.nodes[0]
    address: Address = getattr(node, port)
    log = site.cluster.log_path("n1")
    for sent in MALFORMED.values():
        before = log.read_text()
        assert send_raw(address, sent) == b""
        (line,) = until(lambda before=before: log.read_text()[len(before) :].splitlines(), "a line in the log")
        assert f"WARNING raftcoord.rpc: n1 {port}" in line
        assert "closed the connection of 127.0.0.1" in line


@pytest.mark.parametrize("port", ["client", "peer"])
def test_hello_with_wrong_version_is_rejected(site: Site, port: str) -> None:
    hello = request(0, 1, "hello", [PROTOCOL_VERSION + 1, "client", {}])
    answer = send_raw(getattr(site.config.nodes[0], port), hello)
    code, message, _ = msgpack.unpackb(answer[4:])[2]
    assert code == "wrong_version"
    assert message.endswith("use the same raftcoord release on both")


def test_directory_in_use_error_includes_pid(site: Site) -> None:
    pid = site.cluster.pid("n1")
    assert f"node n1 is already running (pid {pid})" in site.refusal("node", "start", "n1")
    done = site.process("node", "run", "n1")
    assert (done.code, f"is in use by process {pid}: stop that node first" in done.stderr) == (2, True)


def test_second_participant_on_same_file_is_rejected(site: Site) -> None:
    assert site.config.path is not None
    file = str(site.config.path.with_name("a.db"))
    done = site.process("participant", "run", "--name", "bank-b", "--db", file)
    assert (done.code, f"error: {file} is in use by another participant (process " in done.stderr) == (2, True)


def test_participant_from_other_cluster_is_rejected(site: Site, tmp_path: Path) -> None:
    file = tmp_path / "b.db"
    with testing.cluster() as other, closing(SqliteParticipant(file)) as bank:
        other.serve(bank, "bank-b")
    done = site.process("participant", "run", "--name", "bank-b", "--db", str(file))
    assert (done.code, f"error: {file} belongs to cluster " in done.stderr) == (2, True)
    assert done.stderr.endswith("connect the participant to its original cluster, or give it a new file with --db\n")


def test_cluster_name_mismatch_is_rejected(site: Site, tmp_path: Path) -> None:
    assert site.config.path is not None
    (tmp_path / "shop.yaml").write_text(site.config.path.read_text().replace("cluster: 'demo'", "cluster: 'shop'"))
    stranger = Shell(Config.load(tmp_path / "shop.yaml"))
    assert {node["why"] for node in stranger.json("status", code=5)["nodes"]} == {
        "the node belongs to cluster 'demo', not 'shop'; check the addresses"
    }
    stdin = {"branches": {"bank-a": add(1)}}
    assert "nothing was changed" in stranger.refusal("submit", "-", "--timeout", "0.5", stdin=stdin, code=5)
    done = stranger.process("participant", "run", "--name", "till", "--db", str(tmp_path / "till.db"))
    wrong = "is configured for cluster 'shop', but the node that it connected to is in cluster 'demo'; correct"
    assert (done.code, wrong in done.stderr) == (2, True)
    assert "till" not in {row["name"] for row in site.json("participant", "ls")["participants"]}


def test_ctrl_c_in_up_command_does_not_stop_already_running_nodes(site: Site) -> None:
    up = subprocess.Popen(site.command("up"), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    try:
        assert up.stdout is not None
        assert "3 of 3 were already running" in up.stdout.readline()
        assert "leads in term" in up.stdout.readline()
        up.send_signal(signal.SIGINT)
        stdout, stderr = up.communicate(timeout=WAIT_S)
        assert (up.returncode, stdout.strip(), stderr.strip()) == (130, "nothing was stopped", "")
    finally:
        up.kill()
        up.communicate()


# -- a node that does not run


@pytest.fixture
def stopped(tmp_path: Path) -> Shell:
    """Return a shell for a stopped one-node cluster with existing data."""
    config = write_local_config(tmp_path, nodes=1)
    NodeDb.open(config.node("n1").data_dir, cluster_name=config.cluster, node="n1").close()
    return Shell(config)


def test_node_run_prints_json_and_exits_on_ctrl_c(stopped: Shell) -> None:
    command = stopped.command("node", "run", "n1", "-o", "json")
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as node:
        try:
            assert node.stdout is not None
            assert json.loads(node.stdout.readline()) == {"node": "n1", "ready": True}
            node.send_signal(signal.SIGINT)
            assert (node.communicate(timeout=WAIT_S)[0], node.returncode) == ("", 0)
        finally:
            node.kill()


def test_node_rejects_data_of_other_cluster(stopped: Shell) -> None:
    """See tests/storage/test_refusals.py for other invalid directories."""
    path = stopped.config.path
    assert path is not None
    path.write_text(path.read_text().replace("cluster: 'demo'", "cluster: 'shop'"))
    says = stopped.refusal("node", "start", "n1")
    assert says.startswith(f"node n1 did not start: the data directory {stopped.config.node('n1').data_dir} belongs to")
    assert "node 'n1' of cluster 'demo', and this is node 'n1' of cluster 'shop'" in says
    assert "give this node its own directory" in says


def test_node_rejects_corrupt_database(stopped: Shell) -> None:
    """tests/storage/test_damage.py has the other kinds of damage."""
    directory = stopped.config.node("n1").data_dir
    db = directory / "node.db"
    db.write_bytes(db.read_bytes()[:9000])
    before = db.read_bytes()
    says = stopped.refusal("node", "start", "n1", code=1)
    assert says.startswith(f"node n1 did not start: {db} is damaged: ")
    assert f"Move {directory} away, start the node again and run `raftcoord node replace n1`" in says
    assert db.read_bytes() == before
