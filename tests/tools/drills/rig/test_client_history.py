"""The client history records responses and tracks in-doubt transactions."""

import json
import math
from pathlib import Path

import pytest

from raftcoord.errors import Halt
from raftcoord.tools.drills.rig.client_history import History, Told, percentile, to_recorded_calls
from raftcoord.tools.drills.rig.orders import Order
from raftcoord.tools.history.checker import verify_history
from raftcoord.tools.history.operations import CallKind, CallStatus
from raftcoord.types import Branch, State, TxId

ORDER = Order(1, "1", Branch("bank-aa"), "2", 100, "")


def make_response(txid: TxId, at_s: float, state: State | None = State.COMMITTED, *, term: int = 1) -> Told:
    if state is None:
        return Told(txid, 0, "submit", at_s - 0.5, at_s, "unknown", None)
    return Told(txid, 0, "submit", at_s - 0.5, at_s, "known", state, term=term, index=7)


def make_history(*answers: Told) -> History:
    history = History()
    for txid in dict.fromkeys(answer.txid for answer in answers):
        history.record_attempt(txid, ORDER)
    for answer in answers:
        history.add(answer)
    return history


def test_transaction_without_response_is_in_doubt() -> None:
    history, txid = History(), TxId.new()
    history.record_attempt(txid, ORDER)
    assert history.in_doubt_txids() == (txid,)


def test_transaction_stays_in_doubt_until_resolved() -> None:
    txid = TxId.new()
    history = make_history(make_response(txid, 1.0, None))
    assert history.in_doubt_txids() == (txid,)
    history.add(make_response(txid, 2.0, State.ABORTED))
    assert history.in_doubt_txids() == ()


def test_unattempted_transaction_is_not_in_doubt() -> None:
    txid = TxId.new()
    assert make_history(make_response(txid, 1.0, None)._replace(certainty="not attempted")).in_doubt_txids() == ()


def test_longest_pause_ignores_aborts() -> None:
    a, b, c, d = (TxId.new() for _ in range(4))
    history = make_history(
        make_response(a, 1.0), make_response(b, 1.5), make_response(c, 3.0, State.ABORTED), make_response(d, 4.0)
    )
    assert history.longest_pause_s == 2.5
    assert make_history(make_response(a, 1.0)).longest_pause_s == 0.0


def test_first_commit_after_requires_later_term() -> None:
    a, b, c = (TxId.new() for _ in range(3))
    history = make_history(make_response(a, 1.0, term=3), make_response(b, 2.0, term=3), make_response(c, 2.7, term=4))
    assert history.first_commit_after(0, term=2) == 1.0
    assert history.first_commit_after(1, term=2) == 2.0
    assert history.first_commit_after(1, term=3) == 2.7
    assert history.first_commit_after(1, term=4) is None


def test_latencies_include_only_commits() -> None:
    a, b = TxId.new(), TxId.new()
    assert make_history(make_response(a, 1.0), make_response(b, 2.0, State.ABORTED)).latencies_ms() == [500.0]


def test_history_rejects_duplicate_and_unknown_txids() -> None:
    txid = TxId.new()
    history = make_history(make_response(txid, 1.0))
    with pytest.raises(Halt):
        history.record_attempt(txid, ORDER)
    with pytest.raises(Halt):
        history.add(make_response(TxId.new(), 1.0))


def test_responses_convert_to_checker_operations() -> None:
    a, b, c = (TxId.new() for _ in range(3))
    answers = [make_response(a, 1.0), make_response(b, 2.0, None), make_response(b, 3.0, None)._replace(op="resolve")]
    answers.append(make_response(c, 4.0, None)._replace(certainty="not attempted"))
    recorded = to_recorded_calls((a, b, c), answers)
    assert [operation.kind for operation in recorded] == [
        CallKind.SUBMIT,
        CallKind.SUBMIT,
        CallKind.RESOLVE,
        CallKind.SUBMIT,
    ]
    endings = [CallStatus.ANSWERED, CallStatus.OPEN, CallStatus.OPEN, CallStatus.NOT_ATTEMPTED]
    assert [operation.ending for operation in recorded] == endings
    first = recorded[0]
    assert (first.txid, first.called, first.returned, first.state) == (a, 0.5, 1.0, State.COMMITTED)
    assert (first.term, first.index) == (1, 7)
    assert not verify_history(recorded, unseen_resolves=False, horizon_ms=0).violations


def test_submit_without_response_may_have_committed() -> None:
    txid = TxId.new()
    (resolved,) = to_recorded_calls((), [make_response(txid, 1.0)._replace(op="resolve")])
    assert verify_history([resolved], unseen_resolves=True, horizon_ms=0).violations
    recorded = to_recorded_calls((txid,), [make_response(txid, 1.0)._replace(op="resolve")])
    assert not verify_history(recorded, unseen_resolves=True, horizon_ms=0).violations


def test_history_is_written_as_json_lines(tmp_path: Path) -> None:
    txid = TxId.new()
    make_history(make_response(txid, 1.0)).write(tmp_path / "history.jsonl")
    (line,) = (tmp_path / "history.jsonl").read_text().splitlines()
    row = json.loads(line)
    assert (row["txid"], row["state"], row["order_id"]) == (str(txid), "COMMITTED", 1)


def test_percentile_uses_nearest_rank() -> None:
    values = [float(n) for n in range(100, 0, -1)]
    assert [percentile(values, percent) for percent in (0, 1, 50, 99, 100)] == [1, 1, 50, 99, 100]
    assert percentile([7.0], 99) == 7.0
    assert math.isnan(percentile([], 50))
