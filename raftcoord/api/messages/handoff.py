"""The long-poll request that delivers the outcomes of joined branches to a resolver.

A service releases its connection after preparing, and its caller has no credentials for that database. The caller
therefore sends ``finish`` to a node, which forwards the outcome to the database's resolver. The periodic sweep would
also finish the branch, but would leave its rows locked for a few hundred milliseconds.
"""

from typing import Annotated, Any, Final, NamedTuple

from raftcoord.api import fields
from raftcoord.api.answers import Codec, UnreadableAnswer
from raftcoord.errors import LocalProtocolError
from raftcoord.types import TxId, Verdict

POLL_MS: Final = 1_000
"""How long a resolver's request waits for an outcome (ms)."""

OUTCOMES_MAX: Final = 32
"""The maximum number of outcomes per response. The resolver cannot sweep while it applies them."""


class PollOutcomesRequest(NamedTuple):
    """Wait up to one second for outcomes that the resolver must apply in the database ``branch``.

    Resolvers send this request, and apply the outcomes on behalf of waiting callers. ``done`` lists the transactions
    from the previous response that the resolver has finished.
    """

    branch: Annotated[str, fields.BRANCH]
    done: Annotated[tuple[TxId, ...], fields.TXIDS]


class BranchOutcome(NamedTuple):
    """The final outcome of one branch."""

    txid: Annotated[TxId, fields.TXID]
    verdict: Annotated[Verdict, fields.VERDICT]


_OUTCOME_ROWS_FIELD: Final = fields.make_rows_field(BranchOutcome, OUTCOMES_MAX, is_response=True)


def _read_outcomes(value: Any) -> list[BranchOutcome]:
    try:
        return list(_OUTCOME_ROWS_FIELD.read(value))
    except LocalProtocolError:
        raise UnreadableAnswer(value) from None


OUTCOMES: Final[Codec[list[BranchOutcome]]] = Codec(_read_outcomes, list)
