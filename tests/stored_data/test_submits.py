"""The ledger of each commit keeps its keys, results, latest commits and the order of a saga's undos."""

from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from raftcoord import Client, KeyReused, State, TxId
from raftcoord.core.tables.commits import Commits
from tests.storage.sample_data import opened
from tests.stored_data.programs.submits import serve_step, submit_order
from tests.stored_data.recordings import list_cases, read_expected, running_node, unpack
from tests.support.configs import write_config
from tests.support.until import until


@pytest.mark.cluster
@pytest.mark.parametrize("commit", list_cases("submits"))
def test_repeated_key_returns_recorded_outcome_and_results(commit: str, tmp_path: Path) -> None:
    unpack("work", commit, tmp_path)
    expected = read_expected(commit)["submits"]
    config = write_config(tmp_path / "submits", http=False)
    with running_node(config), Client.from_config(config) as client:
        outcome = submit_order(client)
        with pytest.raises(KeyReused):
            submit_order(client, "bob")
    assert (outcome.state, str(outcome.txid)) == (State.COMMITTED, expected["order"])
    assert outcome.results == expected["results"] == {"seats": {"guest": "alice", "seat": 17}}


@pytest.mark.cluster
@pytest.mark.parametrize("commit", list_cases("submits"))
def test_saga_is_undone_in_reverse_order(commit: str, tmp_path: Path) -> None:
    unpack("work", commit, tmp_path)
    config = write_config(tmp_path / "submits", http=False)
    undone: list[str] = []
    with running_node(config), Client.from_config(config) as client, ExitStack() as stack:
        assert client.status(read_expected(commit)["submits"]["saga"], timeout=60).state is State.ABORTED
        for name in ("hotel", "flight", "car"):  # the first step is available before the second
            stack.callback(serve_step(name, config, undone.append))
        until(lambda: not client.admin.transactions("open"), "the saga has finished")
    assert undone == ["van", "LH400"]


@pytest.mark.parametrize("commit", list_cases("submits"))
def test_ledger_has_latest_commit_of_participant(commit: str, tmp_path: Path) -> None:
    unpack("work", commit, tmp_path)
    with closing(opened(tmp_path / "submits" / "data" / "n1", "n1", "shop")) as db:
        (latest,) = db.load().tables[Commits.name].rows
    assert (latest.branch, latest.txids) == ("seats", (TxId.parse(read_expected(commit)["submits"]["order"]),))
