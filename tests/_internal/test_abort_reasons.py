"""The cause of an abort that is stored without one follows from its reason."""

import pytest

from raftcoord import AbortCause, Aborted, Outcome, TxId
from raftcoord._internal.abort_reasons import (
    deadlock_reason,
    infer_cause,
    lock_timeout_reason,
    no_vote_reason,
    not_connected_reason,
    presumed_abort_reason,
    retryable_reason,
    vote_timeout_reason,
)

TXID = TxId.new()
RECORDED = [
    ("sold out", "bank", AbortCause.VOTED_NO),
    (not_connected_reason("bank"), "bank", AbortCause.NOT_CONNECTED),
    (no_vote_reason("bank", "the connection was lost"), "bank", AbortCause.CONNECTION_LOST),
    (vote_timeout_reason("bank", 500), "bank", AbortCause.NO_ANSWER),
    ("the prepare came after its deadline; nothing was done", "bank", AbortCause.NO_ANSWER),
    (retryable_reason("the service is busy"), "bank", AbortCause.UNAVAILABLE),
    ("account 'alice' is locked by transaction 17: try again later", "bank", AbortCause.UNAVAILABLE),
    (presumed_abort_reason(), "", AbortCause.DECIDED_ELSEWHERE),
    (presumed_abort_reason("operator ann"), "", AbortCause.DECIDED_ELSEWHERE),
    (lock_timeout_reason("a", "it is held"), "", AbortCause.LOCKED),
    (deadlock_reason("a, b", "it began last"), "", AbortCause.DEADLOCK),
    ("an operator has recorded it", "", AbortCause.OTHER),
    (f"resolved after n1 was lost (it hung up): {not_connected_reason('bank')}", "bank", AbortCause.NOT_CONNECTED),
    # As 4e3fdea has recorded them.
    (
        "participant 'bank' is not connected to this node: start it, or correct the name",
        "bank",
        AbortCause.NOT_CONNECTED,
    ),
    ("participant 'bank' did not vote within 4000 ms", "bank", AbortCause.NO_ANSWER),
]


@pytest.mark.parametrize(("reason", "branch", "cause"), RECORDED)
def test_cause_of_stored_abort_follows_from_its_reason(reason: str, branch: str, cause: AbortCause) -> None:
    assert infer_cause(reason, branch or None) is cause


def test_error_has_the_cause_of_its_outcome() -> None:
    with pytest.raises(Aborted) as raised:
        Outcome(TXID, False, "sold out", 1, 2, "bank", AbortCause.VOTED_NO).raise_if_aborted()
    assert raised.value.cause is AbortCause.VOTED_NO


def test_commit_has_no_cause() -> None:
    assert Outcome(TXID, True, "", 1, 2).cause is None
