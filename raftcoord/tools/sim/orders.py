"""Simulator settings in which one call must make one charge (see checks/charges.py).

Run with ``raftcoord sim run --seeds 0:500 --settings raftcoord.tools.sim.orders:settings``, or with ``:submits`` or
``:failovers``. Each participant stands for a foreign service, to which the txid is the provider key. Steps can be slow,
fail a few times, fail always, or be refused. Some orders have two callers, and some callers are killed.
"""

from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Final

from raftcoord._internal.env import Env
from raftcoord.core.participant import BranchState, ParticipantFailed
from raftcoord.participants.interface import Prepare, RepeatedVote, Request
from raftcoord.tools.sim.runs.simulation import Settings
from raftcoord.tools.sim.sagas import SlowBank, audit
from raftcoord.types import Payload, TxId, Vote

__all__ = ["failovers", "settings", "submits"]

_KINDS: Final = (
    *("kill", "power", "outage", "kill-all", "storm", "crash-at", "stop-instance", "pause", "silent-instance"),
    *("break", "clog-one-way", "clog-two-way", "isolate", "isolate-leader", "split", "ring"),
)
"""Faults of processes and links. Wrong clocks, bad disks and operators may abort a transaction in other ways."""


class Provider(SlowBank):
    """A participant whose step takes ``delay_ms``, and fails its first ``failures`` tries at each instance."""

    def __init__(self, directory: Path, env: Env) -> None:
        super().__init__(directory, env)
        self._failures: Counter[TxId] = Counter()

    def _choose_delay_ms(self, request: Request) -> int:
        if isinstance(request, Prepare) and self._is_new(request.txid):
            return int(request.payload["delay_ms"])
        return 0

    def prepare(self, txid: TxId, payload: Payload) -> Vote:
        """Run the step, or fail as its payload specifies."""
        if not self._is_new(txid):  # as in the built-in participants, a repeat does not make this instance the voter
            vote = super().prepare(txid, payload)
            return RepeatedVote(*vote) if vote else vote
        if self._failures[txid] < payload["failures"]:
            self._failures[txid] += 1
            raise ParticipantFailed("the provider has returned an error")
        if payload["is_refused"]:
            return Vote.no("the provider has declined the order")
        return super().prepare(txid, payload)

    def _is_new(self, txid: TxId) -> bool:
        state, _ = self._load_branch(txid)
        return state is BranchState.UNKNOWN


settings: Final = Settings(
    participants=dict.fromkeys(("stock", "payment", "shipping"), Provider),
    instances={"payment": 2},
    audit=audit,
    orders=True,
    sagas=True,
    kinds=_KINDS,
    duration_s=14.0,
    gap_s=0.8,
    databases=0.0,
)

submits: Final = replace(settings, sagas=False)

failovers: Final = replace(settings, failovers=True, kinds=("flapping", "kill"))
"""The callers keep losing nodes, as in failovers.py."""
