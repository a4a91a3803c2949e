"""The reasons that nodes record for an abort, and how to find the cause in a text of an earlier release.

From cluster version 6 on, the cause and the code of an abort are fields of the vote, the decision and the answer.
Earlier releases store and send only a text. ``cause_of`` recognises their texts, and is used for nothing else. They
also search the texts that this release writes, so the wording of the functions here must stay as it is.
"""

from __future__ import annotations

from typing import Final

from raftcoord.errors import AbortCause, code_of

PRESUMED: Final = "(presumed abort)"
LATER: Final = "try again later"
LATE: Final = "the prepare came after its deadline"
_LOCK: Final = "the lock "
_DEADLOCK: Final = "deadlock over "
PRESUMED_ABORT: Final = f"it was undecided when its outcome was asked for {PRESUMED}"
LOST_REASON: Final = (
    # Clients of other releases compare this text, so it must not change.
    "it may have been decided before the cluster was recovered, and that decision is lost; look at what its other "
    "branches did, and record its outcome (raftcoord txn record)"
)
LOST_CODE: Final = "lost"
"""The code of a FORGOTTEN answer whose decision may be lost. An ordinary FORGOTTEN has no code."""


def presumed_abort(who: str = "") -> str:
    """The reason of an abort that was proposed because ``who`` asked for the outcome ("": a program asked)."""
    return f"it was undecided when {who} asked for its outcome {PRESUMED}" if who else PRESUMED_ABORT


def is_presumed(reason: str) -> bool:
    """Whether ``reason`` comes from ``presumed_abort``."""
    return reason.endswith(PRESUMED)


def not_connected(branch: str) -> str:
    """The participant is not connected to the node that runs the transaction."""
    return (
        f"participant {branch!r} is not connected to this node: start it, or correct the name; if it is connected to "
        "other nodes (raftcoord status), restart it with a cluster.yaml that names this one"
    )


def no_vote(branch: str, why: str) -> str:
    """The participant was asked and sent no vote."""
    return f"participant {branch!r} gave no vote: {why}"


def too_late(branch: str, after_ms: int) -> str:
    """The participant was asked and did not answer in time."""
    return f"participant {branch!r} did not vote within {after_ms} ms"


def lock_not_free(names: str, why: str) -> str:
    """Another program held the lock."""
    return f"{_LOCK}{names} was not free in time: {why}"


def deadlock(names: str, why: str) -> str:
    """The transaction was aborted to end a deadlock."""
    return f"{_DEADLOCK}{names}: {why}"


def not_now(why: str) -> str:
    """A participant refused a request before it had done anything."""
    return why if why.endswith(LATER) else f"{why}; {LATER}"


def cause_of(reason: str, branch: str | None) -> AbortCause:
    """The cause of an abort that has none as a field. ``reason`` and ``branch`` are as recorded."""
    if branch and code_of(reason):
        return AbortCause.VOTED_NO
    if reason.endswith(PRESUMED):
        return AbortCause.DECIDED_ELSEWHERE
    if not branch:
        if _DEADLOCK in reason:
            return AbortCause.DEADLOCK
        return AbortCause.LOCKED if _LOCK in reason else AbortCause.OTHER
    if reason.endswith(LATER):
        return AbortCause.UNAVAILABLE
    if LATE in reason:
        return AbortCause.NO_ANSWER
    return next((cause for what, cause in _OF_NODES if f"participant {branch!r} {what}" in reason), AbortCause.VOTED_NO)


_OF_NODES: Final = (
    ("is not connected to this node", AbortCause.NOT_CONNECTED),
    ("gave no vote: ", AbortCause.CONNECTION_LOST),
    ("did not vote within ", AbortCause.NO_ANSWER),
)
