"""The requests with which an operator reads, releases or retries the prepared branches of a running participant.

The nodes store no payloads and have no passwords, so a node relays each request to one instance of the participant.
node/handlers/inspection.py and participants/worker/inspection.py implement the two sides.

A response has either the instance's result, or ``problem`` with the reason why there is none. ``is_refused`` is true
if the instance has not started the request. The response to a read also has ``instances``, the number of instances
that are connected to the node, and nothing else if the selected one does not exist.
A result with ``trouble`` comes from an instance that cannot reach its store, and may lack branches.
"""

from typing import Annotated, Final, NamedTuple

from raftcoord.api import fields
from raftcoord.types import TxId

LIST_METHOD: Final = "list_prepared"
"""A node's request to an instance. The parameter is ``after``."""

READ_METHOD: Final = "read_prepared"
"""A node's request to an instance. The parameters are the txids."""

RELEASE_METHOD: Final = "release_held"
"""A node's request to an instance. The parameters are the txid and ``calls_again``."""

ANSWER_MS: Final = 4_000
"""How long a node waits for the instance (ms)."""

LISTED_MAX: Final = 10_000
"""The maximum number of txids in one response."""


class ListPreparedRequest(NamedTuple):
    """List the prepared branches of the participant ``branch``, through its instance with the number ``instance``.

    The result has ``total``, the number of txids that are greater than ``after``, and the lowest of them in ``txids``.
    """

    branch: Annotated[str, fields.BRANCH]
    instance: Annotated[int, fields.COUNT] = 0
    after: Annotated[TxId | None, fields.optional(fields.TXID)] = None


class ReadPreparedRequest(NamedTuple):
    """Read the payloads of the participant ``branch``, through its instance with the number ``instance``.

    The result has ``branches``, with an item for each of the first ``txids``. The item is null if the branch is not
    prepared, empty if the instance lacks its payload, and otherwise a map with ``payload`` and ``result``.
    That map is MessagePack, which the node does not decode.
    """

    branch: Annotated[str, fields.BRANCH]
    txids: Annotated[tuple[TxId, ...], fields.TXIDS]
    instance: Annotated[int, fields.COUNT] = 0


class ReleaseHeldRequest(NamedTuple):
    """Let a held branch finish at the next delivery of its outcome, with or without another call of its function.

    The result has ``is_released``, which is false if the branch is not held.
    """

    branch: Annotated[str, fields.PARTICIPANT]
    txid: Annotated[TxId, fields.TXID]
    calls_again: Annotated[bool, fields.FLAG]
    who: Annotated[str, fields.ACTOR_NAME]
    why: Annotated[str, fields.OPERATOR_REASON]


class RetryOutcomesRequest(NamedTuple):
    """Retry the failing outcomes of the participant ``branch`` now: those of ``txids``, or else any.

    Send this to every node. The result has ``pending``, the number of such outcomes that the node is delivering, and
    the number of connected ``instances``.
    """

    branch: Annotated[str, fields.PARTICIPANT]
    txids: Annotated[tuple[TxId, ...], fields.TXIDS]
