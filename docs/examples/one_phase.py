"""One-phase commit: the coordinator sends a commit to all participants without asking them first.

Source: programs that call two services, one after another.

Guaranteed: it ends, if the coordinator keeps running and repeats its messages.

Not guaranteed: anything else. A participant that cannot commit has no way to say so.
"""

import sys

from raftcoord.tools.lab.catalog import CommitProtocol
from raftcoord.tools.lab.machine import COMMITTED, INITIAL, Says, Transition, Whom

COORDINATOR = {
    # state, event                  next state, message, log, wait (s)
    (INITIAL, "start"): Transition(COMMITTED, Says("commit", Whom.PARTICIPANTS, awaits="ack"), "forced", 0.5),
    (COMMITTED, "timeout"): Transition(COMMITTED, Says("commit", Whom.SILENT), waits_s=0.5),
}
PARTICIPANT = {
    (INITIAL, "commit"): Transition(COMMITTED, Says("ack", Whom.SENDER), "forced"),
    (COMMITTED, "commit"): Transition(COMMITTED, Says("ack", Whom.SENDER)),
}
PROTOCOL = CommitProtocol(
    "one-phase",
    "one-phase commit",
    sys.modules[__name__],
    {"coordinator": COORDINATOR, "participant": PARTICIPANT},
)
