"""Outcomes are true if committed, and an unknown outcome raises instead of being false."""

import pytest

from raftcoord import Answer, InDoubt, LocalProtocolError, NoOutcome, Outcome, State, TxId, Unavailable, Vote
from raftcoord._internal.abort_reasons import LOST_REASON
from raftcoord.errors import ForgottenTxid

TXID = TxId.new()


def answer(state: State) -> Answer:
    return Answer(TXID, state, "", 1, 2)


def test_committed_outcome_is_true() -> None:
    assert Outcome(TXID, True, "", 1, 2)
    assert not Outcome(TXID, False, "sold out", 1, 2, "stock")
    assert answer(State.COMMITTED)
    assert not answer(State.ABORTED)
    assert State.COMMITTED
    assert not State.ABORTED


def test_bool_of_an_unknown_outcome_raises() -> None:
    with pytest.raises(InDoubt, match=f"raftcoord txn resolve {TXID}") as raised:
        bool(answer(State.UNDECIDED))
    with pytest.raises(ForgottenTxid, match=r"is no longer known: .* that decision is lost"):
        bool(Answer(TXID, State.FORGOTTEN, LOST_REASON, 1, 2))  # not "it is finished": a branch may be prepared
    with pytest.raises(InDoubt):
        bool(NoOutcome(raised.value))
    for state in (State.UNDECIDED, State.FORGOTTEN):
        with pytest.raises(LocalProtocolError, match=f"compare the state with State.{state}"):
            bool(state)


def test_unstarted_transaction_is_false() -> None:
    assert not NoOutcome(Unavailable("no node answers"))


def test_vote_is_falsy_only_if_it_is_no() -> None:
    assert Vote.yes()
    assert Vote.read_only()
    assert not Vote.no("sold out")
