"""The steps of a transaction block of the synchronous client, for programs that are killed or interrupted at one of them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from raftcoord.client.txn.io import ThreadIO

STEPS: Final = ("enter", "run", "start", "finish", "restore", "close", "rest", "decide", "ask", "complete_later")


def before_each_step(look: Callable[..., None]) -> None:
    """From now on call ``look`` with the name and the arguments of each step, before it is carried out."""

    def looking(name: str) -> Callable[..., Any]:
        carry_out = getattr(ThreadIO, name)

        def step(io: ThreadIO, *given: Any, **named: Any) -> Any:
            look(name, *given)
            return carry_out(io, *given, **named)

        return step

    for name in STEPS:
        setattr(ThreadIO, name, looking(name))
