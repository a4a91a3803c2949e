"""A bank participant whose prepares and commits can be blocked."""

import threading
from collections.abc import Sequence
from pathlib import Path

from raftcoord.participants.interface import Commit, Prepare, Reply, Request
from raftcoord.participants.sqlite import SqliteParticipant


class GatedBank(SqliteParticipant):
    """A bank with initially open ``gates`` for Prepare and Commit. Alice's balance is 100."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.open_accounts({"alice": 100})
        self.gates = {Prepare: threading.Event(), Commit: threading.Event()}
        for gate in self.gates.values():
            gate.set()

    def run(self, batch: Sequence[Request]) -> Sequence[tuple[Request, Reply]]:
        """See Participant."""
        for kind, gate in self.gates.items():
            if any(isinstance(request, kind) for request in batch):
                gate.wait(60)
        return super().run(batch)
