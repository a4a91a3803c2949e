"""Two-phase commit with one coordinator, whose log is on one disk.

Sources: J. Gray, "Notes on Data Base Operating Systems" (1978). C. Mohan, B. Lindsay and R. Obermarck, "Transaction
Management in the R* Distributed Database Management System" (ACM TODS 11(4), 1986), which has both variants:

    presumed nothing    Both commits and aborts are forced to disk, delivered and acknowledged. The name is from B.
                        Lampson and D. Lomet (VLDB 1993). As they remark, even this variant has a presumption: a
                        coordinator without a record answers "abort". (The protocol of the same name in LU 6.2 has one
                        more forced record.)
    presumed abort      Uses that presumption: the coordinator does not force an abort to disk, needs no
                        acknowledgement, and forgets it at once. A commit costs the same.

Guaranteed: all participants that decide reach the same decision, whatever fails. Each that voted yes gets the outcome
when it reaches the coordinator. Only the coordinator knows it, so everything depends on the coordinator's log.

Not guaranteed: progress. A participant that has voted yes and cannot reach the coordinator waits and keeps its locks.
If the coordinator is lost, it waits indefinitely. It could also ask the other participants. That does not help when
none of them knows the outcome, as is usual right after the votes, so this version omits it.
"""

from typing import Final

from raftcoord.tools.lab.machine import (
    ABORTED,
    COMMITTED,
    FORGOTTEN,
    INITIAL,
    PATIENCE_S,
    RETRY_S,
    VOTES_S,
    Says,
    Transition,
    Transitions,
    Whom,
)

COLLECTING: Final = "collecting"
"""The coordinator has asked for votes."""
PREPARED: Final = "prepared"
"""The participant has voted yes. It can commit or abort, but must not do either without the outcome."""

_COMMIT: Final = Says("commit", Whom.PARTICIPANTS, awaits="ack")
_ABORT: Final = Says("abort", Whom.WILLING, awaits="ack")

PRESUMED_NOTHING_COORDINATOR: Final[Transitions] = {
    (INITIAL, "start"): Transition(COLLECTING, Says("prepare", Whom.PARTICIPANTS, awaits="yes"), waits_s=VOTES_S),
    (INITIAL, "ask"): Transition(INITIAL, Says("abort", Whom.SENDER)),
    #
    (COLLECTING, "all yes"): Transition(COMMITTED, _COMMIT, "forced", RETRY_S),
    (COLLECTING, "no"): Transition(ABORTED, _ABORT, "forced", RETRY_S),
    (COLLECTING, "timeout"): Transition(ABORTED, _ABORT, "forced", RETRY_S),
    #
    (COMMITTED, "ask"): Transition(COMMITTED, Says("commit", Whom.SENDER)),
    (COMMITTED, "timeout"): Transition(COMMITTED, Says("commit", Whom.SILENT), waits_s=RETRY_S),
    (COMMITTED, "restart"): Transition(COMMITTED, _COMMIT, waits_s=RETRY_S),
    (COMMITTED, "all ack"): Transition(FORGOTTEN, log="lazy"),
    (FORGOTTEN, "ask"): Transition(FORGOTTEN, Says("abort", Whom.SENDER)),
    #
    (ABORTED, "ask"): Transition(ABORTED, Says("abort", Whom.SENDER)),
    (ABORTED, "timeout"): Transition(ABORTED, Says("abort", Whom.SILENT), waits_s=RETRY_S),
    (ABORTED, "restart"): Transition(ABORTED, _ABORT, waits_s=RETRY_S),
    (ABORTED, "all ack"): Transition(FORGOTTEN, log="lazy"),
}

PRESUMED_NOTHING_PARTICIPANT: Final[Transitions] = {
    (INITIAL, "can prepare"): Transition(PREPARED, Says("yes", Whom.COORDINATOR), "forced", PATIENCE_S),
    (INITIAL, "cannot prepare"): Transition(ABORTED, Says("no", Whom.COORDINATOR), "forced"),
    (INITIAL, "abort"): Transition(ABORTED, Says("ack", Whom.SENDER), "forced"),
    #
    (PREPARED, "commit"): Transition(COMMITTED, Says("ack", Whom.SENDER), "forced"),
    (PREPARED, "abort"): Transition(ABORTED, Says("ack", Whom.SENDER), "forced"),
    (PREPARED, "timeout"): Transition(PREPARED, Says("ask", Whom.COORDINATOR), waits_s=RETRY_S),
    (PREPARED, "restart"): Transition(PREPARED, Says("ask", Whom.COORDINATOR), waits_s=RETRY_S),
    #
    (COMMITTED, "commit"): Transition(COMMITTED, Says("ack", Whom.SENDER)),
    (ABORTED, "abort"): Transition(ABORTED, Says("ack", Whom.SENDER)),
}

PRESUMED_ABORT_COORDINATOR: Final[Transitions] = {
    **{key: row for key, row in PRESUMED_NOTHING_COORDINATOR.items() if key[0] != ABORTED},
    (COLLECTING, "no"): Transition(ABORTED, Says("abort", Whom.WILLING)),
    (COLLECTING, "timeout"): Transition(ABORTED, Says("abort", Whom.WILLING)),
    (ABORTED, "ask"): Transition(ABORTED, Says("abort", Whom.SENDER)),
}

PRESUMED_ABORT_PARTICIPANT: Final[Transitions] = {
    **{key: row for key, row in PRESUMED_NOTHING_PARTICIPANT.items() if "abort" not in key[1]},
    (INITIAL, "cannot prepare"): Transition(ABORTED, Says("no", Whom.COORDINATOR), "lazy"),
    (INITIAL, "abort"): Transition(ABORTED, log="lazy"),
    (PREPARED, "abort"): Transition(ABORTED, log="lazy"),
}
