"""For programs that are killed: stop a transaction before one of its steps, print that, and wait for kill -9."""

import time
from typing import Any

from raftcoord.client.txn.transaction import Transaction
from tests.support.block_steps import before_each_step

STOPS = (
    "first prepare",
    "second prepare",
    "decision",
    "first commit",
    "second commit",
    "first cleaning",
    "second cleaning",
    "completion",
)
"""Steps of a commit of two branches. The first cleaning may come before the second commit."""

PROTOCOLS = {"prepare": "prepare", "commit_prepared_here": "commit"}


def stop_before(stop: str) -> None:
    """Make the next transaction stop at the given point."""
    seen = {kind: iter(("first", "second")) for kind in ("prepare", "commit", "cleaning")}

    def name(step: str, *given: Any) -> str:
        match step:
            case "decide":
                return "decision"
            case "complete_later":
                return "completion"
            case "run" | "start" if given[1].__name__ in PROTOCOLS:
                kind = PROTOCOLS[given[1].__name__]
            case "restore":
                kind = "cleaning"
            case _:
                return ""
        return f"{next(seen[kind])} {kind}"

    blocks: list[Transaction] = []
    enter: Any = Transaction.__enter__

    def entered(tx: Transaction) -> Any:
        blocks.append(tx)
        return enter(tx)

    def look(step: str, *given: Any) -> None:
        if blocks[-1]._coordinator.is_over and name(step, *given) == stop:
            txid = blocks[-1].txid
            assert txid is not None
            print("there", txid.hex(), flush=True)
            time.sleep(600)

    Transaction.__enter__ = entered  # type: ignore[method-assign]
    before_each_step(look)
