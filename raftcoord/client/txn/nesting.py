"""The current block, and the warning for nested transactions. Importing this loads no database module."""

from __future__ import annotations

import warnings
from contextvars import ContextVar
from typing import Final, Protocol
from weakref import ref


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


def get_open_txid() -> str | None:
    """Return the txid of the current thread's or task's open block, for a lock request."""
    found = open_block.get()
    block = None if found is None else found()
    return None if block is None or block.is_over else block._lock_txid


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
