"""Errors cross process boundaries: worker pools, Celery and test runners pickle them."""

import copy
import pickle
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor

import pytest

import raftcoord
from raftcoord import Aborted, Declined, InDoubt, TxId
from raftcoord.databases.protocols import SqlError
from raftcoord.errors import AbortCause, DecisionLost, NotKnown, ParticipantUnavailable, RaftcoordError, TxidUsed
from raftcoord.rpc.codes import RpcError

TXID = TxId.parse("0123456789ab7def8123456789abcdef")
SPECIAL: dict[type[BaseException], Callable[[], BaseException]] = {
    Aborted: lambda: Aborted(TXID, "sold out", "warehouse", AbortCause.REFUSED),
    Declined: lambda: Declined("warehouse", "sold out"),
    InDoubt: lambda: InDoubt(TXID, "no node answered"),
    DecisionLost: lambda: DecisionLost(TXID, "a majority has lost its data"),
    TxidUsed: lambda: TxidUsed("another transaction has used it", TXID, ("COMMITTED",)),
    ParticipantUnavailable: lambda: ParticipantUnavailable("busy", TXID, "warehouse", AbortCause.UNAVAILABLE),
    NotKnown: NotKnown,
    SqlError: lambda: SqlError("40001", "try again"),
    RpcError: lambda: RpcError("busy", "try later"),
}


PUBLIC = [getattr(raftcoord, name) for name in raftcoord.__all__]
KINDS = {kind for kind in PUBLIC if isinstance(kind, type) and issubclass(kind, RaftcoordError)}


@pytest.mark.parametrize("kind", sorted(KINDS | SPECIAL.keys(), key=lambda kind: kind.__qualname__))
@pytest.mark.parametrize("through", [lambda error: pickle.loads(pickle.dumps(error)), copy.copy, copy.deepcopy])
def test_errors_survive_pickle_and_copy(
    kind: type[BaseException], through: Callable[[BaseException], BaseException]
) -> None:
    error = SPECIAL.get(kind, lambda: kind("what happened"))()
    error.add_note("while an order was paid")
    same = through(error)
    assert type(same) is kind
    assert (str(same), same.args, same.__dict__) == (str(error), error.args, error.__dict__)


def fail() -> None:
    raise InDoubt(TXID, "no node answered")


def test_error_from_worker_process_keeps_txid() -> None:
    with ProcessPoolExecutor(1) as pool, pytest.raises(InDoubt) as raised:
        pool.submit(fail).result()
    assert raised.value.txid == TXID
