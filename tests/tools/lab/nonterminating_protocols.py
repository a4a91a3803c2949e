"""Protocols that never finish: one sends messages endlessly, one ignores them, and one hangs in its handler."""

import sys

from raftcoord.tools.lab.catalog import CommitProtocol
from raftcoord.tools.lab.machine import INITIAL, Says, SiteEffect, SiteEvent, Transition, Whom

_PING, _PONG = Says("ping", Whom.PARTICIPANTS), Says("pong", Whom.OTHERS)

ENDLESS = CommitProtocol(
    "endless",
    "each site answers whatever the other says",
    sys.modules[__name__],
    {
        "coordinator": {(INITIAL, "start"): Transition(INITIAL, _PING), (INITIAL, "pong"): Transition(INITIAL, _PING)},
        "participant": {(INITIAL, "ping"): Transition(INITIAL, _PONG), (INITIAL, "pong"): Transition(INITIAL, _PONG)},
    },
)


DEAF = ENDLESS._replace(tables={"coordinator": ENDLESS.tables["coordinator"], "participant": {}})


class _Stuck:
    def handle(self, event: SiteEvent) -> list[SiteEffect]:
        while True:
            pass


STUCK = ENDLESS._replace(make=lambda sites, me, can_commit: _Stuck())
