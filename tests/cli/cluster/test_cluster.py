"""The command line on a cluster of real processes: up, status, submit, txn, kill a node, down."""

import json
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import IO

import pytest

from raftcoord import testing
from raftcoord.config import Config
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.types import State, TxId, Verdict
from raftcoord_cli import node
from raftcoord_cli.node import _describe_catch_up
from tests.support.shell import Shell, Site
from tests.support.until import until

pytestmark = [pytest.mark.real_start, pytest.mark.cluster]

PAY = {
    "branches": {
        "bank-a": [{"op": "add", "key": "alice", "amount": -10, "min": 0}],
        "bank-b": [{"op": "add", "key": "bob", "amount": 10}],
    }
}
WAIT_S = 120.0


def test_up_command_starts_nothing_if_nodes_are_running(site: Site) -> None:
    assert site.json("up", "-d")["started"] == []
    code, stdout, _ = site.run("up", "-d")
    assert code == 0
    assert "(3 ran already)" in stdout


@pytest.mark.nightly
def test_up_explains_non_voting_nodes(site: Site) -> None:
    directory = site.cluster.config.node("n3").data_dir
    kept = directory.with_name("kept")
    site.run("node", "stop", "n3")
    directory.rename(kept)
    try:
        code, stdout, _ = site.run("up", "-d")
        assert code == 0
        assert "is up: 2 of 3 nodes vote (2 ran already)" in stdout
        assert "n3: node n3 was wiped or replaced" in stdout
    finally:
        site.run("node", "stop", "n3")
        shutil.rmtree(directory)
        kept.rename(directory)
        site.run("up", "-d")
        site.settle()
    assert "is up: 3 nodes (3 ran already)" in site.run("up", "-d")[1]


def test_status_shows_every_node_and_its_participants(site: Site) -> None:
    code, stdout, _ = site.run("status")
    assert code == 0
    assert "leads in term" in stdout
    for name in ("n1", "n2", "n3", "bank-a", "bank-b"):
        assert name in stdout


def test_top_prints_the_requested_number_of_updates(site: Site) -> None:
    code, stdout, _ = site.run("top", "-n", "2", "--every", "0.1", "-o", "json")
    assert code == 0
    assert [len(json.loads(line)["nodes"]) for line in stdout.splitlines()] == [3, 3]
    assert site.run("top", "-n", "1")[0] == 0


def test_node_remove_refuses_to_break_quorum(site: Site) -> None:
    site.run("node", "kill", "n3")
    try:
        error = site.refusal("node", "remove", "n2", "-y", code=5)
        assert error.startswith("without node n2 only 1 of 2 voters would be up")
        assert "bring these back first: n3 (start each one's service" in error
    finally:
        site.json("node", "start", "n3")
    site.settle()


def test_output_for_unknown_txid_suggests_checking_other_clusters(site: Site) -> None:
    txid, hint = str(TxId.new()), "If you run several clusters, check the others first with -c."
    for command in ("show", "why"):
        assert site.run("txn", command, txid).stdout.count(hint) == 1
        assert hint not in json.dumps(site.json("txn", command, txid))
    site.run("txn", "resolve", txid)
    for command in ("show", "why"):
        assert hint not in site.run("txn", command, txid).stdout


def test_running_transaction_omits_other_cluster_hint(site: Site) -> None:
    txid = TxId.new()
    with ThreadPoolExecutor(1) as running:
        ended = running.submit(site.client.submit, {"absent": 1}, txid=txid, timeout=600)
        until(lambda: site.json("txn", "why", str(txid))["timeline"])
        try:
            assert "several clusters" not in site.run("txn", "why", str(txid)).stdout
        finally:
            site.run("txn", "resolve", str(txid))
        assert not ended.result(60).committed


def test_transfer_commits_once_and_appears_in_txn_commands(site: Site) -> None:
    outcome = site.json("submit", "-", "--wait", "completed", stdin=PAY)
    txid = outcome["txid"]
    assert (outcome["state"], outcome["committed"]) == ("COMMITTED", True)
    assert txid in [row["txid"] for row in site.json("txn", "ls", "--state", "committed")["transactions"]]
    assert txid in site.run("txn", "ls").stdout
    row = site.json("txn", "show", txid)
    assert (row["state"], sorted(row["branches"])) == ("COMMITTED", ["bank-a", "bank-b"])
    assert sorted(vote["branch"] for vote in row["votes"] if vote["vote"] == "yes") == ["bank-a", "bank-b"]
    assert re.search(r"COMMITTED\n.*\n +vote  bank-a: yes\n", site.run("txn", "show", txid)[1], re.DOTALL)
    assert site.json("txn", "resolve", txid)["state"] == "COMMITTED"
    again = site.json("submit", "-", "--txid", txid, stdin=PAY)
    assert (again["txid"], again["index"]) == (txid, outcome["index"])
    less = {"branches": {"bank-a": PAY["branches"]["bank-a"]}}
    assert site.json("submit", "-", "--txid", txid, stdin=less, code=2)["error"]["kind"] == "TxidUsed"


def test_submit_exits_3_when_participant_votes_no(site: Site) -> None:
    too_much = {"branches": {"bank-a": [{"op": "add", "key": "alice", "amount": -1000, "min": 0}]}}
    outcome = site.json("submit", "-", stdin=too_much, code=3)
    assert (outcome["state"], outcome["branch"]) == ("ABORTED", "bank-a")
    assert outcome["reason"]
    assert site.run("txn", "resolve", outcome["txid"])[0] == 3


def test_abort_reason_names_missing_participant(site: Site) -> None:
    outcome = site.json("submit", "-", "--timeout", "2", stdin={"branches": {"bank-z": []}}, code=3)
    assert "bank-z" in outcome["reason"] + outcome["branch"]


def test_watch_waits_for_one_outcome_or_follows_all(site: Site) -> None:
    txid = TxId.new()
    begun = [
        subprocess.Popen(site.command("txn", "watch", *words, "-o", "json"), stdout=subprocess.PIPE, text=True)
        for words in ([str(txid)], [str(txid)[:20], "--after", "0"])
    ]
    waiting, following = begun
    recorded = site.client.decide(txid, Verdict.ABORT, reason="sold out")
    told, _ = waiting.communicate(timeout=WAIT_S)
    assert (waiting.returncode, json.loads(told)["reason"]) == (3, "sold out")
    assert following.stdout is not None
    event = json.loads(following.stdout.readline())
    assert (event["txid"], event["state"], event["index"]) == (str(txid), "ABORTED", recorded.index)
    following.send_signal(signal.SIGINT)
    following.communicate(timeout=WAIT_S)
    assert following.returncode == 130
    code, _, stderr = site.run("txn", "watch", str(txid), "--after", "5")
    assert (code, "--after cannot be combined with a complete TXID" in stderr) == (2, True)


@pytest.fixture
def undamaged() -> Iterator[Site]:
    """A new cluster, because other tests leave damage in the shared one."""
    with testing.cluster() as cluster:
        yield Site(LocalCluster(cluster.config), cluster.client(), [])


def test_damage_is_shown_until_acknowledged(undamaged: Site) -> None:
    site = undamaged
    assert site.json("txn", "ls", "--heuristic") == {"damages": [], "pending": 0, "total": 0}
    assert "no branch is damaged" in site.run("txn", "ls", "--heuristic")[1]
    txid = str(site.client.decide(TxId.new(), Verdict.COMMIT, ["bank-a", "bank-b"]).txid)
    site.client.complete(txid)
    site.client.admin.report_damage(txid, "bank-a", "rolled back by hand [at 9:15]")
    until(lambda: "unacknowledged damaged branches: 1" in site.run("status")[1])
    until(lambda: site.json("txn", "ls", "--heuristic")["pending"] == 1)
    for command in (("txn", "ls", "--heuristic"), ("txn", "show", txid)):
        assert "rolled back by hand [at 9:15]" in site.run(*command)[1]
    assert site.json("txn", "show", txid)["damages"][0]["acknowledged_by"] == ""
    refused = site.json("txn", "acknowledge", txid, "bank-b", "--as", "ann", code=2)["error"]
    assert "no damage is recorded for branch 'bank-b'" in refused["message"]
    assert site.json("txn", "acknowledge", txid, "bank-a", "--as", "ann")["acknowledged_by"] == "ann"
    late = site.run("txn", "acknowledge", txid, "bank-a", "--as", "bob")[1]
    assert "acknowledged by ann earlier; bob is not recorded" in late
    until(lambda: "unacknowledged" not in site.run("status")[1])
    until(lambda: site.json("txn", "ls", "--heuristic")["damages"][0]["acknowledged_by"] == "ann")
    assert site.run("txn", "ls", "--heuristic", "--state", "open")[0] == 2


def test_acknowledge_all_clears_pending_damage(undamaged: Site) -> None:
    site = undamaged
    txids = [str(site.client.decide(TxId.new(), Verdict.COMMIT, ["db", "bank-a"]).txid) for _ in range(3)]
    for txid in txids:
        site.client.complete(txid)
        site.client.admin.report_damage(txid, "bank-a", "the marks were dropped")
    until(lambda: site.json("txn", "ls", "--heuristic")["pending"] == 3)
    assert "requires confirmation" in site.refusal("txn", "acknowledge", "--all", "--as", "ann")
    assert site.json("txn", "acknowledge", "--all", "--of", "bank-b", "--as", "ann", "-y") == {"acknowledged": 0}
    assert site.json("txn", "acknowledge", "--all", "--of", "bank-a", "--as", "ann", "-y") == {"acknowledged": 3}
    assert site.json("txn", "acknowledge", "--all", "--as", "ann", "-y") == {"acknowledged": 0}
    for wrong in (["--all", txids[0]], [], [txids[0]], [txids[0], "bank-a", "--of", "bank-a"]):
        assert site.run("txn", "acknowledge", "--as", "ann", *wrong)[0] == 2


def test_txn_close_closes_branch_without_changing_outcome(site: Site) -> None:
    txids = [str(site.client.decide(TxId.new(), Verdict.COMMIT, ["gone", "db"]).txid) for _ in range(3)]
    closing = ("--as", "ann", "--why", "the shop was sold")
    assert site.json("txn", "close", "gone", txids[0], *closing) == {"closed": 1}
    until(lambda: site.json("txn", "show", txids[0])["closed"][0]["why"] == "the shop was sold")
    until(lambda: "gone by ann at" in site.run("txn", "show", txids[0])[1])
    assert "requires confirmation" in site.refusal("txn", "close", "gone", "--all", *closing)
    aborted = site.client.decide(TxId.new(), Verdict.ABORT, ["gone"], "too late").txid
    until(lambda: site.json("txn", "show", str(aborted))["outstanding"] == ["gone"])
    assert site.json("txn", "close", "gone", "--all", "-y", *closing)["closed"] >= 1
    until(lambda: site.json("txn", "close", "gone", "--all", "-y", *closing) == {"closed": 0})
    until(lambda: not site.json("txn", "show", str(aborted))["outstanding"])
    for txid in txids:
        site.client.complete(txid, ["db"])
        assert site.client.resolve(txid, branch="gone").state is State.COMMITTED
    assert site.run("txn", "close", "gone", *closing)[0] == 2
    assert site.run("txn", "close", "gone", txids[0], "--all", *closing)[0] == 2
    assert "has no branch 'nobody'" in site.refusal("txn", "close", "nobody", txids[0], *closing)


def test_participant_commands_validate_registered_state(site: Site) -> None:
    rows = {row["name"]: row for row in site.json("participant", "ls")["participants"]}
    assert len(rows["bank-a"]["identity"]) == 32
    table = site.run("participant", "ls")[1]
    assert table.split()[:2] == ["name", "identity"]
    assert rows["bank-a"]["identity"][:8] in table
    replace = ("participant", "replace", "bank-a", "--as", "ann")
    assert "stop it first" in site.refusal(*replace, "--identity", "ab" * 16, "-y")
    assert "requires confirmation" in site.refusal(*replace)
    assert "no state is bound" in site.refusal("participant", "forget", "nobody", "--as", "ann", "-y")


def test_cluster_survives_leader_kill_and_restart(site: Site) -> None:
    leader = site.json("status")["leader"]
    assert site.json("node", "kill", leader)["done"] == "killed"
    assert site.json("submit", "-", "--timeout", "20", stdin=PAY)["state"] == "COMMITTED"
    gone = next(node for node in site.json("status")["nodes"] if node["name"] == leader)
    assert not gone["reachable"]
    assert site.run("node", "kill", leader)[0] == 2
    assert site.json("node", "start", leader)["pid"]
    assert site.run("node", "start", leader)[0] == 2
    assert "ready" in site.run("node", "logs", leader)[1]
    site.settle()


def test_status_shows_paused_node(site: Site) -> None:
    names = [node["name"] for node in site.json("status")["nodes"]]
    follower = next(name for name in names if name != site.json("status")["leader"])
    assert site.json("node", "pause", follower)["done"] == "paused"
    paused = next(node for node in site.json("status")["nodes"] if node["name"] == follower)
    assert paused["why"] == f"paused; to resume: raftcoord node resume {follower}"
    assert site.json("node", "resume", follower)["done"] == "running"
    site.settle()


def test_wiped_node_waits_until_replaced(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    before = site.json("status")
    name = next(node["name"] for node in before["nodes"] if node["name"] != before["leader"])
    refused = site.refusal("node", "replace", name, "-y", code=2)
    assert "there is nothing to replace" in refused
    assert site.json("node", "kill", name)["done"] == "killed"
    nobody = f"the leader is not connected to a new node {name}, and nothing was changed; start it in an empty"
    with monkeypatch.context() as replaced:
        replaced.setattr(node, "_TIMEOUT_S", 1.0)  # how long the leader waits for the new node
        code, _, stderr = site.run("node", "replace", name, "-y")
    assert (code, nobody in stderr) == (5, True), stderr
    shutil.rmtree(site.config.node(name).data_dir)
    assert site.json("node", "start", name)["pid"]
    until(lambda: f"node {name} was wiped or replaced" in site.run("status")[1])
    assert "waiting" in site.run("status")[1]
    assert "add -y" in site.refusal("node", "replace", name, code=2)
    assert "there is no node 'n9'" in site.refusal("node", "replace", "n9", "-y", code=2)
    code, stdout, stderr = site.run("node", "replace", name, "-y")
    assert code == 0, stderr
    assert stdout.endswith(f"node {name} is a voting member; the members are n1, n2, n3\n")
    site.settle()
    assert "was wiped" not in site.run("status")[1]


@pytest.mark.nightly
def test_foreground_up_stops_node_on_ctrl_c(tmp_path: Path) -> None:
    shell = Shell(write_local_config(tmp_path, nodes=1))
    cluster = LocalCluster(shell.config)
    up = subprocess.Popen(
        shell.command("up"),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONUNBUFFERED": "1"},
    )
    try:
        assert up.stdout is not None
        assert any("leads in term" in line for line in lines_until_end(up.stdout))
        assert cluster.pid("n1") is not None
        up.send_signal(signal.SIGINT)
        _, stderr = up.communicate(timeout=WAIT_S)
        assert (up.returncode, stderr.strip()) == (130, "")
        assert cluster.pid("n1") is None
    finally:
        up.kill()
        up.communicate()
        cluster.stop_all()


def lines_until_end(file: IO[str]) -> Iterator[str]:
    while line := file.readline():
        yield line


def test_up_stops_all_nodes_if_one_port_is_in_use(tmp_path: Path, site: Site) -> None:
    taken = site.config.nodes[0].client
    config = write_local_config(tmp_path)
    path = tmp_path / "cluster.yaml"
    path.write_text(path.read_text().replace(str(config.nodes[2].client), str(taken)))
    other = Shell(Config.load(path))
    code, stdout, stderr = other.run("up", "-d", "-o", "json")
    try:
        assert code == 2, stdout + stderr
        assert str(taken) in json.loads(stdout)["error"]["message"], stderr
        assert [LocalCluster(other.config).pid(name) for name in ("n1", "n2", "n3")] == [None] * 3
    finally:
        LocalCluster(other.config).stop_all()


def test_down_stops_nodes_and_participants(tmp_path: Path) -> None:
    shell = Shell(write_local_config(tmp_path, nodes=1))
    cluster = LocalCluster(shell.config)
    try:
        assert shell.json("up", "-d")["leader"] == "n1"
        cluster.start_participant("bank-a", tmp_path / "a.db")
        assert shell.json("down")["stopped"] == ["participant bank-a", "node n1"]
        assert cluster.pid("n1") is None
        assert cluster._participant_process("bank-a").pid is None
        assert shell.json("down")["stopped"] == []
        assert shell.json("up", "-d")["started"] == ["n1"]
    finally:
        cluster.stop_all()


def test_progress_of_a_new_member_omits_the_indexes_that_a_restore_skipped() -> None:
    leader = {"node": "n1", "applied_index": 10**14 + 9, "commit_index": 10**14 + 9, "log_first": 10**14}
    added = {"node": "n2", "applied_index": 1, "commit_index": 1, "log_first": 1}
    assert "copy of the ledger" in _describe_catch_up("n2", [leader, added])
    assert _describe_catch_up("n2", [leader, added | {"applied_index": 10**14}]).endswith(": 9")
