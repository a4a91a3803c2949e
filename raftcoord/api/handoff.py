"""The request with which a resolver receives the outcomes of joined branches.

A service keeps no connection after it has prepared, and its caller lacks its password. So the caller sends ``finish``
to a node, and the node hands the outcome to a resolver of the service's database. The sweep would finish the branch
too, but only after some hundred milliseconds, during which its rows stay locked.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, NamedTuple

from raftcoord.api import fields
from raftcoord.api.answers import Codec, UnreadableAnswer
from raftcoord.errors import LocalProtocolError
from raftcoord.types import TxId, Verdict

POLL_MS: Final = 1_000
"""How long a resolver's request waits for an outcome (ms)."""

OUTCOMES_MAX: Final = 32
"""The outcomes in one answer. The resolver does not sweep while it carries them out."""


class PollOutcomesRequest(NamedTuple):
    """Wait a second for outcomes that callers await in the database ``branch``. Resolvers send this.

    ``done``: the transactions of the previous answer whose branch is finished.
    """

    branch: Annotated[str, fields.BRANCH]
    done: Annotated[tuple[TxId, ...], fields.TXIDS]


class HandedOutcome(NamedTuple):
    """The final outcome of one branch."""

    txid: Annotated[TxId, fields.TXID]
    verdict: Annotated[Verdict, fields.VERDICT]


_ROWS: Final = fields.rows_of(HandedOutcome, OUTCOMES_MAX)


def _outcomes(value: Any) -> list[HandedOutcome]:
    try:
        return list(_ROWS.read(value))
    except LocalProtocolError:
        raise UnreadableAnswer(value) from None


OUTCOMES: Final[Codec[list[HandedOutcome]]] = Codec(_outcomes, list)
