"""The steps of a transaction block of the synchronous client, for programs that are killed or interrupted at
one of them.
"""

from collections.abc import Callable
from typing import Any, Final

from raftcoord.client.transport.thread_requests import ThreadRequests
from raftcoord.client.txn.io import ThreadIO

STEPS: Final = {
    **dict.fromkeys(("enter", "run", "start", "finish", "restore", "close", "sleep"), ThreadIO),
    **dict.fromkeys(("decide", "ask", "complete_later"), ThreadRequests),
}
"""The class that has the method for each step."""


def before_each_step(look: Callable[..., None]) -> None:
    """From now on call ``look`` with the name and the arguments of each step, before it is carried out."""

    def looking(name: str) -> Callable[..., Any]:
        carry_out = getattr(STEPS[name], name)

        def step(io: object, *given: Any, **named: Any) -> Any:
            look(name, *given)
            return carry_out(io, *given, **named)

        return step

    for name in STEPS:
        setattr(STEPS[name], name, looking(name))
