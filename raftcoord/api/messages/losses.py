"""The messages with which nodes and participants detect a store that has lost commits.

participants/interface/history.py has the rule. node/handlers/losses.py and participants/worker/loss_reports.py
implement the two sides.
"""

from contextlib import suppress
from typing import Annotated, Any, Final, NamedTuple

from raftcoord.api import fields
from raftcoord.api.messages.voters import read_txids
from raftcoord.errors import LocalProtocolError, RemoteProtocolError
from raftcoord.types import TxId

STORE_STATE: Final = "store_state"
"""A node's notification with a ``StoreState``. It follows the hello, and precedes a request if the state has changed.

An instance that needs it has this field in its hello.
"""

LOST: Final = "lost"
"""The detail key of a ``not_prepared`` error whose cause is a store that has lost the branch."""


class StoreState(NamedTuple):
    """A node's record of a participant's store, as of the log entry ``applied_index``.

    Attributes:
        has_loss: Whether the store has a loss that no operator has acknowledged.
        commits: The latest commits that the store has acknowledged.
        votes: The latest committed transactions that it has not acknowledged. It must have their votes.
    """

    applied_index: int
    has_loss: bool
    commits: tuple[TxId, ...]
    votes: tuple[TxId, ...]

    @classmethod
    def read(cls, params: list[Any]) -> StoreState:
        """Parse the notification's parameters. Raises RemoteProtocolError, which closes the connection."""
        match params:
            case [int(index), bool(has_loss), list(commits), list(votes), *_]:
                with suppress(LocalProtocolError):
                    return cls(index, has_loss, tuple(read_txids(commits)), tuple(read_txids(votes)))
        raise RemoteProtocolError(f"the parameters of {STORE_STATE} must be an index, a boolean and two lists of txids")


class LossReport(NamedTuple):
    """Report that the store of ``branch`` lacks the votes or commits of ``txids``.

    ``prepared`` are those of them that it still has as prepared.

    The response has ``has_loss``: whether an operator must still acknowledge a loss, or other damage of these
    transactions. If the ledger has that as a loss, the response also has the node's log ``index``.
    """

    branch: Annotated[str, fields.BRANCH]
    txids: Annotated[tuple[TxId, ...], fields.TXIDS]
    prepared: Annotated[tuple[TxId, ...], fields.TXIDS] = ()


class LatestCommitsRequest(NamedTuple):
    """Get the latest commits that the resource ``branch`` has acknowledged. The response has them in ``txids``."""

    branch: Annotated[str, fields.BRANCH]
