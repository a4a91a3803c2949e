"""Decentralised two-phase commit (D2CP): each site sends its vote to all others, and decides by itself.

Sources: D. Skeen, "Nonblocking Commit Protocols" (ACM SIGMOD 1981). P. Bernstein, V. Hadzilacos and N. Goodman,
"Concurrency Control and Recovery in Database Systems" (1987), chapter 7.

The coordinator only begins. Its request contains its own vote, and each participant sends its vote to all others. A
site that has all votes knows the outcome, because the outcome follows from the votes. So only the votes are
forced to disk.

Guaranteed: all sites that decide reach the same decision, whatever fails. They know the outcome one message delay
earlier than with a coordinator that counts the votes.

Not guaranteed: progress. A site that has voted yes and lacks a vote waits for that vote, and any site can be the
missing one, not only the coordinator. The number of messages grows with the square of the number of participants. A
site can never forget a transaction, because another site may ask for its vote at any time.
"""

from typing import Final

from raftcoord.tools.lab.machine import (
    ABORTED,
    COMMITTED,
    INITIAL,
    PATIENCE_S,
    RETRY_S,
    Says,
    Transition,
    Transitions,
    Whom,
)

VOTED: Final = "voted yes"

_ASK: Final = Says("ask", Whom.OTHERS)

_COMMON_TRANSITIONS: Final[Transitions] = {
    (VOTED, "all yes"): Transition(COMMITTED, log="lazy"),
    (VOTED, "no"): Transition(ABORTED, log="lazy"),
    (VOTED, "commit"): Transition(COMMITTED, log="lazy"),
    (VOTED, "ask"): Transition(VOTED, Says("yes", Whom.SENDER)),
    (VOTED, "timeout"): Transition(VOTED, _ASK, waits_s=RETRY_S),
    #
    (COMMITTED, "ask"): Transition(COMMITTED, Says("commit", Whom.SENDER)),
    (ABORTED, "ask"): Transition(ABORTED, Says("no", Whom.SENDER)),
    # A site that is queried before it has voted votes no.
    (INITIAL, "ask"): Transition(ABORTED, Says("no", Whom.SENDER), "forced"),
}

COORDINATOR: Final[Transitions] = {
    (INITIAL, "start"): Transition(VOTED, Says("prepare", Whom.PARTICIPANTS, awaits="yes"), "forced", PATIENCE_S),
    (VOTED, "restart"): Transition(VOTED, Says("ask", Whom.PARTICIPANTS, awaits="yes"), waits_s=RETRY_S),
    **_COMMON_TRANSITIONS,
}

PARTICIPANT: Final[Transitions] = {
    (INITIAL, "can prepare"): Transition(VOTED, Says("yes", Whom.OTHERS, awaits="yes"), "forced", PATIENCE_S),
    (INITIAL, "cannot prepare"): Transition(ABORTED, Says("no", Whom.OTHERS), "forced"),
    (INITIAL, "no"): Transition(ABORTED, log="lazy"),
    (VOTED, "restart"): Transition(VOTED, Says("ask", Whom.OTHERS, awaits="yes"), waits_s=RETRY_S),
    **_COMMON_TRANSITIONS,
}
