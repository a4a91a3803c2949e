"""Keeps a function and its branch together in MariaDB and MySQL, which cannot refuse a function's commit.

DDL, LOCK TABLES, BEGIN and procedures commit the open transaction, and with it the write of the branch's row. So that
write only *marks* the row, and raftcoord's last statement before its COMMIT removes the mark and sets the final state.
That statement fails if the function has rolled the mark back. A mark that another transaction can see shows that a
function has committed by itself, and has not succeeded yet:

    the function was    a later request
    reserve or do       aborts the row, which keeps its mark. A prepare gets a final refusal, and an abort no ``cancel``
    any other           fails, until an operator releases the branch, which is *held*

Until then, a marked row is prepared, so that sweeps find it. A new row that began as aborted would also leave an entry
in the index of states, whose duplicate check makes its ``cancel`` wait for other requests.

The mark precedes the row's stored text. It names the final state, and has random digits that distinguish it from the
mark that another instance writes after a rollback. A release without marks cannot parse such a text, which has too many
parts, so it calls no function for the branch.
"""

import os
from typing import Final

from raftcoord.core.participant import BranchState, release_command
from raftcoord.participants.interface import ParticipantFailed
from raftcoord.types import TxId, Vote

PREFIX: Final = "!"
_END: Final = "::::"
_SECTION: Final = "'A function has committed by itself' in the troubleshooting guide"


def make_mark(final: BranchState) -> str:
    return f"{PREFIX}{final.value}-{os.urandom(4).hex()}{_END}"


def split(text: str) -> tuple[str, str]:
    """Return the mark of a row's text, or "", and the rest."""
    if not text.startswith(PREFIX):
        return "", text
    mark, end, rest = text.partition(_END)
    return mark + end, rest


def get_final_state(mark: str) -> BranchState:
    return BranchState(mark.removeprefix(PREFIX).partition("-")[0])


def is_of_first_phase(mark: str) -> bool:
    return bool(mark) and get_final_state(mark) is BranchState.PREPARED


def make_refusal(function: str) -> Vote:
    """Return the vote of a branch whose first ``function`` has failed after its commit. A retry would write again."""
    return Vote.no(f"{function} has committed by itself, and then failed; see the participant's log")


def describe_refusal(function: str) -> str:
    return (
        f"{function} has committed by itself, and then failed. The transaction is refused, but the writes before that "
        f"commit are stored, and nothing undoes them. To repair the data, follow {_SECTION}"
    )


def make_hold_error(function: str, participant: str, txid: TxId) -> ParticipantFailed:
    return ParticipantFailed(
        f"{function} has committed by itself and has not finished, so it is not called again. Follow {_SECTION} to "
        f"repair the data, and then run `{release_command(participant, txid)}`"
    )
