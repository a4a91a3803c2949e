"""The programs in docs/reference/transactions.md that wait for outcomes."""

from collections.abc import Iterator
from typing import Any

import pytest

from raftcoord import ABORT, COMMIT, Answer, OutcomesMissed, State, TxId, testing
from tests.support.pages import program


class Told:
    """A client that reports these outcomes."""

    def __init__(self, *seen: Any) -> None:
        self.seen = seen

    def outcome(self, txid: TxId, timeout: float) -> Any:
        return self.seen[0]

    def watch(self) -> Iterator[Any]:
        return iter(self.seen)


def test_outcome_and_watch_examples_report_outcomes(capsys: pytest.CaptureFixture[str]) -> None:
    page, follow = program("wait")["order_page"], program("watch")["follow"]
    paid, refused = TxId.new(), TxId.new()
    with testing.cluster() as cluster, cluster.client() as client:
        before = client.status(paid).index
        client.decide(paid, COMMIT)
        client.decide(refused, ABORT, reason="sold out")
        assert (page(client, paid), page(client, refused)) == ("thank you", "nothing was ordered")
        watching = client.watch(after=before)
        seen = [next(watching), next(watching)]
    follow(Told(OutcomesMissed(1, 2), *seen))
    missed, *lines = capsys.readouterr().out.splitlines()
    assert missed.startswith("some outcomes were missed")
    assert lines == [f"{paid} COMMITTED ", f"{refused} ABORTED sold out"]


@pytest.mark.parametrize("state", [State.UNDECIDED, State.FORGOTTEN])
def test_order_page_reports_unknown_outcome(state: State) -> None:
    said = program("wait")["order_page"](Told(Answer(TxId.new(), state, "", 1, 1)), TxId.new())
    assert said.startswith(("we are still working on it", "this order is too old to tell"))
