"""Requests that look up a key or a txid in the home databases.

Keys, steps and tasks are stored only in those databases, for which the nodes have no passwords. Each database's
resolver therefore long-polls the nodes for lookups and returns the matching rows. Commits are not involved.
"""

import enum
from collections.abc import Iterable
from typing import Annotated, Any, Final, NamedTuple

from raftcoord.api import fields
from raftcoord.api.answers import Codec, UnreadableAnswer
from raftcoord.errors import LocalProtocolError, RaftcoordError
from raftcoord.types import TxId

ROWS_MAX: Final = 100
"""The maximum number of rows that one home database returns for a lookup."""

PENDING_LOOKUPS_MAX: Final = 16
"""The maximum number of pending lookups per node."""

POLL_MS: Final = 1_000
"""How long a resolver's request waits for a look-up (ms)."""

ANSWER_MS: Final = 1_800
"""How long a look-up waits for the resolvers (ms). Clients wait two seconds for a node."""

_Text = Annotated[str, fields.REASON]


class RowKind(enum.StrEnum):
    """The type of a HomeRow. The values are part of the wire format."""

    ATTEMPT = "attempt"
    STEP = "step"
    TASK = "task"


class HomeRow(NamedTuple):
    """An attempt, step or task of a request, without its arguments and result.

    See AttemptRow and JobState for ``state``. ``changed_ms`` is the time of the last failure or completion, or 0.
    """

    kind: _Text
    txid: Annotated[TxId, fields.TXID]
    key: _Text
    scope: _Text
    state: _Text
    at_ms: Annotated[int, fields.TIME_MS]
    error: Annotated[str, fields.ERROR] = ""
    name: _Text = ""
    id: _Text = ""
    failures: Annotated[int, fields.COUNT] = 0
    changed_ms: Annotated[int, fields.TIME_MS] = 0


_HOME_ROWS_FIELD: Final = fields.make_rows_field(HomeRow, ROWS_MAX)
_RESPONSE_ROWS_FIELD: Final = fields.make_rows_field(HomeRow, ROWS_MAX, is_response=True)


class LookUpRequest(NamedTuple):
    """Get the attempts, steps and tasks of the requests that have ``text`` as their key or txid."""

    text: _Text


class PollLookupsRequest(NamedTuple):
    """Wait up to one second for keys or txids to look up in the home database ``branch``.

    Resolvers send this request.
    """

    branch: Annotated[str, fields.BRANCH]


class LookUpResult(NamedTuple):
    """Report the rows that the home database ``branch`` has for ``text``. Resolvers send this."""

    branch: Annotated[str, fields.BRANCH]
    text: _Text
    rows: Annotated[tuple[HomeRow, ...], _HOME_ROWS_FIELD]


class HomeRows(NamedTuple):
    """A lookup result: rows keyed by home database, and the databases whose resolver did not respond."""

    searched: dict[str, tuple[HomeRow, ...]]
    silent: list[str]

    def explain_job_id(self, txid: TxId) -> str:
        """Return a hint if ``txid`` is the id of a step or task, or an empty string otherwise.

        The ids are easy to confuse, because they have the same format.
        """
        job = next((row for rows in self.searched.values() for row in rows if row.id == str(txid)), None)
        return "" if job is None else f"This is the id of the {job.kind} {job.name}. Its transaction is {job.txid}."

    def is_committed(self, txid: TxId) -> bool:
        """Return whether a home database shows that the transaction is committed."""
        return any((row.txid, row.state) == (txid, "committed") for rows in self.searched.values() for row in rows)


def merge_results(answers: Iterable[HomeRows | RaftcoordError]) -> HomeRows:
    """Merge the lookup results from all nodes, ignoring errors."""
    found = [each for each in answers if isinstance(each, HomeRows)]
    searched = {name: rows for each in found for name, rows in each.searched.items()}
    return HomeRows(searched, sorted({name for each in found for name in each.silent} - searched.keys()))


def _read_strings(value: Any) -> list[str]:
    if type(value) is list and all(type(each) is str for each in value):
        return value
    raise UnreadableAnswer(value)


def _read_home_rows(value: Any) -> HomeRows:
    try:
        searched, silent, *_ = value
        return HomeRows(
            {str(name): _RESPONSE_ROWS_FIELD.read(rows) for name, rows in searched.items()}, _read_strings(silent)
        )
    except LocalProtocolError, TypeError, ValueError, AttributeError:
        raise UnreadableAnswer(value) from None


TEXTS: Final[Codec[list[str]]] = Codec(_read_strings, list)
HOME_ROWS: Final[Codec[HomeRows]] = Codec(_read_home_rows, list)
