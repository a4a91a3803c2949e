"""Checks that the instance that voted finishes the branch, unless it has stopped or keeps failing."""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from raftcoord.participants.interface import Prepare, Reply, Request
from raftcoord.participants.worker.own_votes import FAILURES_MAX
from raftcoord.tools.sim.world.loop import Process
from raftcoord.types import TxId, Vote, VoteKind

CHECKED_KINDS: Final = frozenset({"stop-instance", "kill"})
"""The faults under which the rule is checked. Most others can make a voter silent, so that it loses its branches."""


class VoterCheck:
    """Watches the replies of all instances. ``require`` is the invariant checker's method."""

    def __init__(self, require: Callable[[bool, str, str, TxId], None]) -> None:
        self.is_enabled = False
        self._require = require
        self._voters: dict[tuple[str, TxId], Process] = {}
        self._failures: Counter[tuple[str, TxId]] = Counter()

    def on_replies(self, name: str, instance: Process, replies: Sequence[tuple[Request, Reply]]) -> None:
        """Record the first yes vote of each branch of participant ``name``, and check who finishes it."""
        if not self.is_enabled:
            return
        for request, reply in replies:
            txid = request.txid
            if isinstance(request, Prepare):
                if isinstance(reply, Vote) and reply.kind is VoteKind.YES:
                    self._voters.setdefault((name, txid), instance)
            elif reply is not None:
                self._failures[name, txid] += 1
            elif (voter := self._voters.pop((name, txid), None)) and self._failures[name, txid] < FAILURES_MAX:
                what = f"{instance.name} finishes a branch for which {voter.name} has voted, and which it can finish"
                self._require(voter is instance or not voter.alive, "voter finishes", what, txid)
