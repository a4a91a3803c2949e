"""The current block, and the warning for nested transactions. Importing this loads no database module."""

from __future__ import annotations

import threading
import warnings
from contextvars import ContextVar
from typing import Final, Protocol
from weakref import ref

from raftcoord._internal.user_code import current_task


class _Block(Protocol):
    _owner: object

    @property
    def _lock_txid(self) -> str: ...

    @property
    def is_over(self) -> bool: ...


open_block: Final[ContextVar[ref[_Block] | None]] = ContextVar("raftcoord_open_block", default=None)
"""The transaction block of the current thread or task.

A task started inside a block keeps this value even after the block ends.
"""

_runners: Final[ContextVar[tuple[tuple[ref[_Block], ref[object]], ...]]] = ContextVar("raftcoord_runners", default=())
"""This context's blocks, oldest first, each with the task or thread that runs it. They can end in any order."""


def _get_runner() -> object:
    return current_task() or threading.current_thread()


def _list_open_blocks() -> list[tuple[_Block, ref[object]]]:
    return [(block, runner) for each, runner in _runners.get() if (block := each()) is not None and not block.is_over]


def set_runner(block: _Block) -> None:
    """Record that the current task or thread runs the application's code in ``block``."""
    others = [(ref(each), runner) for each, runner in _list_open_blocks() if each is not block]
    _runners.set((*others, (ref(block), ref(_get_runner()))))


def get_open_txid() -> str | None:
    """Return the txid of the newest open block that the current task or thread runs, for a lock request.

    A background task inherits the context, but must wait for kept locks, or it would read rows before their commit.
    """
    own = [block for block, runner in _list_open_blocks() if runner() is _get_runner()]
    return own[-1]._lock_txid if own else None


def warn_if_nested(client: object, method: str) -> None:
    """Warn if ``client.method`` is called inside a block of the same client."""
    found = open_block.get()
    block = None if found is None else found()
    if block is not None and block._owner is client and not block.is_over:
        warnings.warn(
            f"{method}() inside a transaction() block is a separate transaction: it is committed even if the block is "
            "rolled back. Call it after the block, and only if the block succeeded",
            RuntimeWarning,
            stacklevel=3,
        )
