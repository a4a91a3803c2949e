"""The timer-driven protocol: submit, collect, retry by timer, result. No site waits indefinitely, because
clocks decide.

Source: no paper defines it. It is the usual design of services that hold a reservation for a limited time. G. Pardon
and C. Pautasso describe it as "try, confirm, cancel" in "Atomic Distributed Transactions: a RESTful Design" (WWW 2014).

    submit     The coordinator sends each participant its part, and the participant makes a reservation.
    collect    The coordinator counts the answers, and submits again, by timer, to those that are silent.
    result     If all have reserved, it confirms. Otherwise it cancels, after the third time. It repeats the
               result by timer.
    expiry     A participant that receives no result in time cancels its reservation by itself.

Guaranteed: every participant ends the transaction within a time that is known in advance, whatever has failed.

Not guaranteed: the same outcome for all. A confirmation that arrives after a reservation has expired finds nothing to
confirm, while others have confirmed. Longer reservations make that rarer, and hold up others for longer.
"""

from typing import Final

from raftcoord.tools.lab.machine import (
    ABORTED,
    COMMITTED,
    FORGOTTEN,
    INITIAL,
    RETRY_S,
    VOTES_S,
    Says,
    Transition,
    Transitions,
    Whom,
)

COLLECTING: Final = "collecting"
RESERVED: Final = "reserved"

PREPARE_RETRY_S: Final = VOTES_S / 3
"""Interval between prepare attempts (s). Three attempts fit into the other protocols' vote timeout."""
RESERVATION_S: Final = 2.0
"""How long a reservation lasts (s)."""

_CONFIRM: Final = Says("commit", Whom.PARTICIPANTS, awaits="ack")
_CANCEL: Final = Says("abort", Whom.WILLING, awaits="ack")

COORDINATOR: Final[Transitions] = {
    (INITIAL, "start"): Transition(
        COLLECTING, Says("prepare", Whom.PARTICIPANTS, awaits="yes"), waits_s=PREPARE_RETRY_S
    ),
    #
    (COLLECTING, "all yes"): Transition(COMMITTED, _CONFIRM, "forced", RETRY_S),
    (COLLECTING, "no"): Transition(ABORTED, _CANCEL, waits_s=RETRY_S),
    (COLLECTING, "timeout"): Transition(COLLECTING, Says("prepare", Whom.SILENT), waits_s=PREPARE_RETRY_S),
    (COLLECTING, "timeout 3"): Transition(ABORTED, _CANCEL, waits_s=RETRY_S),
    #
    (COMMITTED, "timeout"): Transition(COMMITTED, Says("commit", Whom.SILENT), waits_s=RETRY_S),
    (COMMITTED, "restart"): Transition(COMMITTED, _CONFIRM, waits_s=RETRY_S),
    (COMMITTED, "all ack"): Transition(FORGOTTEN, log="lazy"),
    #
    (ABORTED, "timeout"): Transition(ABORTED, Says("abort", Whom.SILENT), waits_s=RETRY_S),
    (ABORTED, "timeout 3"): Transition(FORGOTTEN),  # the reservations have expired by this time
    (ABORTED, "all ack"): Transition(FORGOTTEN),
}

PARTICIPANT: Final[Transitions] = {
    (INITIAL, "can prepare"): Transition(RESERVED, Says("yes", Whom.COORDINATOR), "forced", RESERVATION_S),
    (INITIAL, "cannot prepare"): Transition(ABORTED, Says("no", Whom.COORDINATOR), "lazy"),
    (INITIAL, "abort"): Transition(ABORTED, Says("ack", Whom.SENDER), "lazy"),
    #
    (RESERVED, "can prepare"): Transition(RESERVED, Says("yes", Whom.COORDINATOR)),
    (RESERVED, "commit"): Transition(COMMITTED, Says("ack", Whom.SENDER), "forced"),
    (RESERVED, "abort"): Transition(ABORTED, Says("ack", Whom.SENDER), "lazy"),
    (RESERVED, "timeout"): Transition(ABORTED, log="forced"),
    (RESERVED, "restart"): Transition(RESERVED, waits_s=RESERVATION_S),
    #
    (COMMITTED, "commit"): Transition(COMMITTED, Says("ack", Whom.SENDER)),
    # The reservation has expired, so the inconsistency needs manual repair.
    (ABORTED, "commit"): Transition(ABORTED, Says("ack", Whom.SENDER)),
    (ABORTED, "abort"): Transition(ABORTED, Says("ack", Whom.SENDER)),
}
