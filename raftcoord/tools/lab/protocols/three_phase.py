"""Three-phase commit with its termination protocol.

Source: D. Skeen, "Nonblocking Commit Protocols" (ACM SIGMOD 1981), with a central site. Its states q, w, p, a and c are
called initial, waiting, precommitted, aborted and committed here. The state "precommitted" lies between "waiting" and
"committed", so that no site commits while another participant may still be in "waiting".

Termination. When the coordinator is silent, a participant takes its place: the first one, then the second, and so on.
It makes all others enter its own state, waits for those that still work, and decides by that state: from "waiting" it
aborts, from "precommitted" it commits. A site that was down does not take part in this, and asks for the outcome. If
every site was down and none knows an outcome, there is none, and all abort.

Guaranteed, if sites fail only by stopping and the network delivers every message in time: no contradiction, and every
participant that works ends the transaction, however many others have stopped.

Not guaranteed: anything in a network that can be split or slow. Each side then assumes that the other has stopped. The
side with a participant in "precommitted" commits, and the other one aborts.
"""

from typing import Final

from raftcoord.tools.lab.machine import (
    ABORTED,
    COMMITTED,
    INITIAL,
    PATIENCE_S,
    RETRY_S,
    VOTES_S,
    Says,
    Transition,
    Transitions,
    Whom,
)

WAITING: Final = "waiting"
PRECOMMITTED: Final = "precommitted"
ABORTING: Final = "waiting, for all"
"""A "waiting" participant has taken over as coordinator, and is moving the others to "waiting"."""
COMMITTING: Final = "precommitted, for all"
"""A "precommitted" participant has taken over as coordinator, and is moving the others to "precommitted"."""
RETURNED: Final = "returned"
"""The site was down, and must ask for the outcome."""

_ASK: Final = Says("ask", Whom.OTHERS, awaits="was down")

_DECIDED_TRANSITIONS: Final[Transitions] = {
    (state, event): Transition(state, Says(word, Whom.SENDER))
    for state, word in ((COMMITTED, "commit"), (ABORTED, "abort"))
    for event in ("ask", "be waiting", "be precommitted")
}

_RECOVERY_TRANSITIONS: Final[Transitions] = {
    (RETURNED, "commit"): Transition(COMMITTED, log="forced"),
    (RETURNED, "abort"): Transition(ABORTED, log="forced"),
    (RETURNED, "ask"): Transition(RETURNED, Says("was down", Whom.SENDER)),
    (RETURNED, "timeout"): Transition(RETURNED, _ASK, waits_s=RETRY_S),
    (RETURNED, "all was down"): Transition(ABORTED, log="forced"),
}

COORDINATOR: Final[Transitions] = {
    (INITIAL, "start"): Transition(WAITING, Says("prepare", Whom.PARTICIPANTS, awaits="yes"), "lazy", VOTES_S),
    (INITIAL, "ask"): Transition(INITIAL, Says("was down", Whom.SENDER)),
    #
    (WAITING, "all yes"): Transition(PRECOMMITTED, Says("precommit", Whom.PARTICIPANTS, awaits="ack"), waits_s=VOTES_S),
    (WAITING, "no"): Transition(ABORTED, Says("abort", Whom.WILLING), "forced"),
    (WAITING, "timeout"): Transition(ABORTED, Says("abort", Whom.WILLING), "forced"),
    (WAITING, "restart"): Transition(RETURNED, _ASK, waits_s=RETRY_S),
    #
    (PRECOMMITTED, "all ack"): Transition(COMMITTED, Says("commit", Whom.PARTICIPANTS), "forced"),
    # A site that has not acknowledged is presumed down. It will query the outcome after its restart.
    (PRECOMMITTED, "timeout"): Transition(COMMITTED, Says("commit", Whom.PARTICIPANTS), "forced"),
    #
    # A participant has taken over as coordinator.
    (WAITING, "abort"): Transition(ABORTED, log="forced"),
    (WAITING, "commit"): Transition(COMMITTED, log="forced"),
    (PRECOMMITTED, "abort"): Transition(ABORTED, log="forced"),
    (PRECOMMITTED, "commit"): Transition(COMMITTED, log="forced"),
    **_RECOVERY_TRANSITIONS,
    **_DECIDED_TRANSITIONS,
}

PARTICIPANT: Final[Transitions] = {
    (INITIAL, "can prepare"): Transition(WAITING, Says("yes", Whom.COORDINATOR), "forced", PATIENCE_S),
    (INITIAL, "cannot prepare"): Transition(ABORTED, Says("no", Whom.COORDINATOR), "forced"),
    (INITIAL, "abort"): Transition(ABORTED, log="forced"),
    # This participant has not voted, so no site can have committed and aborting is safe.
    (INITIAL, "ask"): Transition(ABORTED, Says("abort", Whom.SENDER), "forced"),
    (INITIAL, "be waiting"): Transition(ABORTED, Says("abort", Whom.SENDER), "forced"),
    #
    (WAITING, "precommit"): Transition(PRECOMMITTED, Says("ack", Whom.SENDER), waits_s=PATIENCE_S),
    (WAITING, "abort"): Transition(ABORTED, log="forced"),
    (WAITING, "commit"): Transition(COMMITTED, log="forced"),
    (WAITING, "be waiting"): Transition(WAITING, Says("so be it", Whom.SENDER), waits_s=PATIENCE_S),
    (WAITING, "be precommitted"): Transition(PRECOMMITTED, Says("so be it", Whom.SENDER), waits_s=PATIENCE_S),
    (WAITING, "timeout"): Transition(WAITING, waits_s=PATIENCE_S),
    (WAITING, "my turn"): Transition(ABORTING, Says("be waiting", Whom.PEERS, awaits="so be it"), waits_s=RETRY_S),
    (WAITING, "restart"): Transition(RETURNED, _ASK, waits_s=RETRY_S),
    #
    (PRECOMMITTED, "commit"): Transition(COMMITTED, log="forced"),
    (PRECOMMITTED, "abort"): Transition(ABORTED, log="forced"),
    (PRECOMMITTED, "be waiting"): Transition(WAITING, Says("so be it", Whom.SENDER), waits_s=PATIENCE_S),
    (PRECOMMITTED, "be precommitted"): Transition(PRECOMMITTED, Says("so be it", Whom.SENDER), waits_s=PATIENCE_S),
    (PRECOMMITTED, "timeout"): Transition(PRECOMMITTED, waits_s=PATIENCE_S),
    (PRECOMMITTED, "my turn"): Transition(
        COMMITTING, Says("be precommitted", Whom.PEERS, awaits="so be it"), waits_s=RETRY_S
    ),
    #
    (ABORTING, "all so be it"): Transition(ABORTED, Says("abort", Whom.OTHERS), "forced"),
    (ABORTING, "timeout"): Transition(ABORTED, Says("abort", Whom.OTHERS), "forced"),
    (ABORTING, "abort"): Transition(ABORTED, Says("abort", Whom.OTHERS), "forced"),
    (ABORTING, "commit"): Transition(COMMITTED, Says("commit", Whom.OTHERS), "forced"),
    #
    (COMMITTING, "all so be it"): Transition(COMMITTED, Says("commit", Whom.OTHERS), "forced"),
    (COMMITTING, "timeout"): Transition(COMMITTED, Says("commit", Whom.OTHERS), "forced"),
    (COMMITTING, "abort"): Transition(ABORTED, Says("abort", Whom.OTHERS), "forced"),
    (COMMITTING, "commit"): Transition(COMMITTED, Says("commit", Whom.OTHERS), "forced"),
    **_RECOVERY_TRANSITIONS,
    **_DECIDED_TRANSITIONS,
}
