"""``participant prepared`` leads from a stuck transaction to its order."""

import json
import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from raftcoord import ABORT, COMMIT, State, TxId, testing
from raftcoord._internal.env import wall_ms
from raftcoord.api.reports.overdue import OverdueWork, WorkKind
from raftcoord.api.reports.problems import make_work_problem
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface.clusters import ClusterPart
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.participants.steps import RemoteStep
from raftcoord.processes.local_cluster import write_local_config
from raftcoord.testing.one_node import OneNodeCluster
from raftcoord_cli.main import main
from tests.admin.doctor.wallets import new_database, read_rows, run_transaction
from tests.databases.banks import CLUSTER, OTHER_CLUSTER
from tests.participants.manual.transfers import transfers
from tests.support.until import until

every_database = pytest.mark.parametrize("kind", ["sqlite", "postgresql", "mariadb"])


class Shop(DatabaseParticipant):
    def reserve(self, connection: Any, order: Any) -> Any:
        return {"booking": 4711}

    def confirm(self, connection: Any, order: Any) -> None:
        pass

    def cancel(self, connection: Any, order: Any) -> None:
        pass


class Mail(RemoteStep):
    def do(self, txid: TxId, payload: Any) -> Any:
        return "sent"

    def undo(self, txid: TxId, payload: Any, result: Any) -> None:
        pass


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[OneNodeCluster]:
    with testing.cluster() as started:
        monkeypatch.setenv("RAFTCOORD_CONFIG", str(started.config.path))
        yield started


@pytest.fixture
def url(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/shop.db"


def run(*arguments: str, code: int = 0) -> Result:
    result = CliRunner().invoke(main, ["participant", "prepared", *arguments])
    assert result.exit_code == code, result.output
    return result


def read(*arguments: str) -> Any:
    return json.loads(run(*arguments, "-o", "json").stdout, parse_constant=pytest.fail)


def prepare(url: str, cluster: OneNodeCluster, *payloads: Any) -> list[TxId]:
    """Prepare a branch for each payload, in a participant that is not running."""
    txids = [TxId.new() for _ in payloads]
    with closing(Shop("shop", url)) as shop:
        shop.join(cluster.client().cluster_id())
        for txid, payload in zip(txids, payloads, strict=True):
            shop.prepare(txid, payload)
    return txids


@every_database
def test_branches_are_listed_with_outcomes_and_nothing_changes(
    kind: str, cluster: OneNodeCluster, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    url = new_database(kind, request, tmp_path)
    client = cluster.client()
    finished, *txids = prepare(url, cluster, *({"id": number} for number in range(5)))
    run_transaction(url, f"UPDATE raftcoord_branches SET state = 'committed', payload = '' WHERE txid = '{finished}'")
    client.decide(txids[0], COMMIT, ["shop"])
    client.decide(txids[1], ABORT, ["shop"])
    client.decide(txids[2], COMMIT, ["other"])
    before = [read_rows(url, table) for table in ("raftcoord_branches", "raftcoord_participants")]

    found = read(f"shop={url}")
    assert [
        (each["txid"], each["outcome"], each["committed_without_branch"], each["payload"], each["result"])
        for each in found["branches"]
    ] == [
        (str(txids[0]), "COMMITTED", False, {"id": 1}, {"booking": 4711}),
        (str(txids[1]), "ABORTED", False, {"id": 2}, {"booking": 4711}),
        (str(txids[2]), "COMMITTED", True, {"id": 3}, {"booking": 4711}),
        (str(txids[3]), "UNDECIDED", False, {"id": 4}, {"booking": 4711}),
    ]
    assert (found["left_out"], found["notes"]) == (0, [])
    lines = run(f"shop={url}", "--limit", "3").stdout.splitlines()
    assert lines[0].endswith('COMMITTED  payload {"id": 1}  result {"booking": 4711}')
    assert "without this branch" in lines[2]
    assert lines[3].startswith("1 more prepared branch is not shown")
    only = read(f"shop={url}", "--txid", str(txids[3]), "--limit", "1")
    assert ([each["payload"] for each in only["branches"]], only["left_out"]) == ([{"id": 4}], 0)
    assert "no prepared branch of" in run(f"shop={url}", "--txid", str(finished)).stdout

    assert client.status(txids[3]).state is State.UNDECIDED
    assert [read_rows(url, table) for table in ("raftcoord_branches", "raftcoord_participants")] == before


@every_database
def test_wrong_name_and_wrong_database_are_explained(
    kind: str, cluster: OneNodeCluster, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    url = new_database(kind, request, tmp_path)
    assert "Pass the URL that the participant uses" in run(f"shop={url}", code=2).stderr
    with closing(Shop("shop", url)) as shop:
        shop.join(OTHER_CLUSTER)
    assert "has no participant 'shpo', but has 'shop'" in run(f"shpo={url}", code=2).stderr
    assert "has never connected to cluster" in run(f"shop={url}", code=2).stderr
    cluster.serve(lambda: Shop("shop", f"sqlite:///{tmp_path}/real.db"), "shop")
    assert "not the state that this cluster uses" in run(f"shop={url}", code=2).stderr


@pytest.mark.parametrize(
    ("store", "message"),
    [
        ("shop=redis://:secret@127.0.0.1/shop", "the Redis URL is invalid"),
        ("shop=mongodb://app:secret@127.0.0.1", "names no database"),
        ("shop=http://app:secret@127.0.0.1", "cannot read an HTTP service"),
        ("postgresql://app:secret@127.0.0.1/shop", "must have the form NAME=FILE or NAME=URL"),
    ],
)
def test_unsupported_store_is_refused_without_its_password(cluster: OneNodeCluster, store: str, message: str) -> None:
    error = run(store, code=2).stderr
    assert message in error
    assert "secret" not in error


def test_missing_file_is_reported_and_not_created(cluster: OneNodeCluster, url: str, tmp_path: Path) -> None:
    assert "does not exist; pass the URL" in run(f"shop={url}", code=2).stderr
    assert not (tmp_path / "shop.db").exists()


def test_awkward_values_stay_text_and_damaged_row_hides_nothing(cluster: OneNodeCluster, url: str) -> None:
    text = "\x1b[2J\x9b\x7f\u202e\n[bold]Zoë[/]\U000e0001"
    payload = {text: [text, b"\x00\xff", float("nan"), 2**64 - 1], "_private": None}
    damaged, _ = prepare(url, cluster, 1, payload)
    run_transaction(url, f"UPDATE raftcoord_branches SET payload = 'c1' WHERE txid = '{damaged}'")
    expected = {text: [text, "00ff", "nan", 2**64 - 1], "_private": None}
    assert [each["payload"] for each in read(f"shop={url}")["branches"]] == [{"unreadable": "c1"}, expected]
    _, line, _ = run(f"shop={url}").stdout.split("\n")
    assert line.isprintable()
    assert "[bold]Zoë[/]" in line
    assert json.loads(line.partition("  payload ")[2].partition("  result ")[0]) == expected


def test_age_counts_from_the_prepare_and_step_result_is_wrapped(cluster: OneNodeCluster, url: str) -> None:
    hour_ms = 3_600_000
    with closing(Mail("mail", url)) as mail:
        mail.join(cluster.client().cluster_id())
        mail.prepare(TxId.new(wall_ms() - 5 * hour_ms), "hello")
    run_transaction(url, f"UPDATE raftcoord_branches SET at_ms = at_ms - {hour_ms}")
    (branch,) = read(f"mail={url}")["branches"]
    assert (branch["age_ms"] // hour_ms, branch["result"]) == (1, ["sent"])


@pytest.mark.slow("waits for nodes that are down")
@pytest.mark.parametrize("has_url", [False, True])
def test_branches_of_all_clusters_are_listed_without_nodes(
    has_url: bool, url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    config = write_local_config(tmp_path)
    if has_url:
        monkeypatch.setenv("RAFTCOORD_URL", f"raftcoord://{config.nodes[0].client}")
    with closing(Shop("shop", url)) as shop:
        for name, cluster_id in (("east", CLUSTER), ("west", OTHER_CLUSTER)):
            part = ClusterPart(shop, name, name == "east", {})
            part.join(cluster_id)
            part.prepare(TxId.new(), name)
    found = read(f"shop={url}")
    assert [(each["payload"], each["outcome"]) for each in found["branches"]] == [("east", None), ("west", None)]
    assert "outcomes are unknown" in found["notes"][0]
    assert "all 2 clusters" in found["notes"][1]


def test_accounts_file_shows_the_effect(cluster: OneNodeCluster, tmp_path: Path) -> None:
    file = tmp_path / "bank.db"
    cluster.serve(lambda: SqliteParticipant(file), "bank")
    with cluster.client().transaction() as tx:
        tx.call("bank", [{"op": "set", "key": "alice", "amount": 5}])
        (branch,) = read(f"bank={file}", "--limit", "1")["branches"]
        assert branch["payload"] == {"locked": ["alice"], "amounts_after_commit": {"alice": 5}}
        assert (branch["txid"], branch["outcome"]) == (str(tx.txid), "UNDECIDED")
        assert read(f"bank={file}", "--txid", str(tx.txid))["branches"]
        assert not read(f"bank={file}", "--txid", str(TxId.new()))["branches"]
    assert "no participant 'bnak'" in run(f"bnak={file}", code=2).stderr
    assert "is not a file" in run(f"bank={file}x", code=2).stderr


def test_advice_of_why_and_status_shows_the_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with transfers(tmp_path) as site:
        monkeypatch.setenv("RAFTCOORD_CONFIG", str(site.cluster.config.path))
        site.serve("renamed")
        txid = site.pay("renamed")
        until(lambda: "KeyError" in site.client.admin.why(txid).about("renamed"))
        texts = [CliRunner().invoke(main, ["txn", "why", str(txid)]).stdout]
        for is_served in (True, False):
            work = OverdueWork(WorkKind.BRANCHES, "", 1, 60_000, is_served, txid=str(txid))
            texts.append(make_work_problem("renamed", work).text)
        for text in texts:
            (arguments,) = re.findall(r"raftcoord participant prepared ([^`.]*)", " ".join(text.split()))
            line = run(*(word.replace("URL", site.url) for word in arguments.split())).stdout
            assert line.startswith(str(txid))
            assert "COMMITTED  payload 10 " in line
        site.is_broken = False
        site.audit()
        assert "participant prepared" not in " ".join(site.client.admin.why(txid).sentences)
