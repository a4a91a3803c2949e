"""The README's participant, as a program. It waits in a function while a file such as ``bob.confirm`` exists."""

import sys
import time
from pathlib import Path
from typing import Any

from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.serve import serve

BALANCE = 1000


class Account(DatabaseParticipant):
    def reserve(self, db: Any, cents: int) -> None:
        wait_while_blocked("reserve")
        if cents < -BALANCE:
            raise VoteNo("insufficient funds")

    def confirm(self, db: Any, cents: int) -> None:
        wait_while_blocked("confirm")

    def cancel(self, db: Any, cents: int) -> None:
        pass


def wait_while_blocked(function: str) -> None:
    while Path(f"{sys.argv[1]}.{function}").exists():
        time.sleep(0.02)


if __name__ == "__main__":
    serve(Account(sys.argv[1], f"sqlite:///{sys.argv[1]}.db"), sys.argv[1])
