"""The record of one client call: the operation, its transaction, its start and end, and the answer.

The checker needs the client's view. Record a call before you send it, and its end after the answer has arrived. If the
client was killed or the answer is in doubt, leave the call open: it can take effect at any time after its
start, or never.

Record these calls for every transaction that is judged:

    submit, decide    all of them, including those of killed clients, because any of them can have committed
                      the transaction
    resolve           all of them, unless ``verify_history`` gets ``unseen_resolves=True``. That includes
                      `raftcoord txn resolve` and the queries of participants. Leave the resolves of participants open:
                      a participant gets the outcome for its branch, which is ABORTED if a COMMIT does not contain the
                      branch
    status            any number; each one is a further check

A client's ``submit`` can send a resolve; that belongs to the submit. Errors end a call as follows:

    Unavailable, Overloaded         ``mark_not_attempted``
    LocalProtocolError              ``mark_not_attempted`` (submit, status, resolve). Leave a decide open: the client
                                    may have repeated it, and an earlier attempt may have taken effect
    Aborted                         ``complete(at, State.ABORTED)``, without term and index
    InDoubt, NotKnown, no answer    leave the call open
"""

import enum
import math
from dataclasses import dataclass

from raftcoord.errors import check
from raftcoord.types import State, TxId, Verdict


class CallKind(enum.Enum):
    """The operation that a client called."""

    DECIDE = "decide"
    SUBMIT = "submit"
    RESOLVE = "resolve"
    STATUS = "status"


class CallStatus(enum.Enum):
    """How a call ended for its client."""

    OPEN = "open"
    ANSWERED = "answered"
    NOT_ATTEMPTED = "not attempted"


@dataclass(slots=True, eq=False)
class RecordedCall:
    """A client call in a history.

    The call stays open until ``complete`` or ``mark_not_attempted`` ends it. ``called`` and ``returned`` are its start
    and end times. The times can be in any unit, but the whole history must use the same clock.

    ``proposed`` is the verdict that a ``decide`` call proposed, and is None for other calls. ``state`` is the
    transaction state in the response. ``term`` and ``index`` identify the log entry that the response is based on. Both
    are 0 if no entry was reported.
    """

    client: int | str
    kind: CallKind
    txid: TxId
    called: float
    proposed: Verdict | None = None
    returned: float = math.inf
    ending: CallStatus = CallStatus.OPEN
    state: State | None = None
    term: int = 0
    index: int = 0

    def complete(self, at: float, state: State, term: int = 0, index: int = 0) -> None:
        """Record that the call returned ``state`` at time ``at``."""
        check(self.ending is CallStatus.OPEN, f"{self} has ended twice")
        self.ending, self.returned, self.state, self.term, self.index = CallStatus.ANSWERED, at, state, term, index

    def mark_not_attempted(self, at: float) -> None:
        """Record that the call was rejected at time ``at`` without any effect."""
        check(self.ending is CallStatus.OPEN, f"{self} has ended twice")
        self.ending, self.returned = CallStatus.NOT_ATTEMPTED, at

    def __str__(self) -> str:
        proposed = "" if self.proposed is None else f" of {self.proposed.name}"
        returned = "" if self.returned == math.inf else f" to {self.returned:.12g}"
        return f"client {self.client}'s {self.kind.value}{proposed} ({self.called:.12g}{returned})"

    @property
    def response_text(self) -> str:
        """The response as text, or how the call ended if there was no response."""
        if self.ending is not CallStatus.ANSWERED:
            return str(self.ending.value)
        return f"{self.state} at term {self.term} index {self.index}" if self.index else f"{self.state}"


def describe_inconsistency(call: RecordedCall) -> str:
    """Describe how the fields of ``call`` contradict each other, or return "" if they are consistent.

    The description begins with a verb, as in "returned before it was called".
    """
    if not call.called <= call.returned:  # this also finds NaN
        return "returned before it was called"
    if (call.proposed is None) is (call.kind is CallKind.DECIDE):
        return "must have a proposed verdict if it is a decide, and none otherwise"
    if call.ending is CallStatus.ANSWERED:
        if call.state is None or call.returned == math.inf:
            return "was answered, but the answer or its time is missing"
        if call.index < 0 or (call.term > 0) is not (call.index > 0):
            return f"was answered with term {call.term} index {call.index}, which no entry of a log can have"
    elif call.state is not None or call.index or call.term:
        return f"has an answer although it ended as {call.ending.value}"
    return ""
