"""Implements ``tx.fence``, which rejects writes from a stale lock holder. The SQL is in databases/fences.py."""

from collections.abc import Collection
from typing import Final

from raftcoord.client.txn.branches import EnlistedBranch
from raftcoord.client.txn.io import BRANCH_ERRORS, BlockIO
from raftcoord.client.txn.rollback_only import RollbackOnly
from raftcoord.databases.fences import advance_fence, find_table_prefix, holds_fences
from raftcoord.databases.protocols import CannotPrepare
from raftcoord.errors import LockLost
from raftcoord.types import TxId

_ROLLED_BACK_MESSAGE: Final = "the fence was rolled back or interrupted; call fence() before setting any savepoint"


class Fences:
    """Tracks the fencing checks that a transaction has started."""

    def __init__(self, io: BlockIO, txid: TxId, rollback_only: RollbackOnly) -> None:
        self._io = io
        self._txid = txid
        self._rollback_only = rollback_only
        self._tokens: dict[EnlistedBranch, dict[str, int]] = {}
        """The fencing tokens, keyed by branch and lock name."""
        self._schemas: dict[EnlistedBranch, str] = {}
        """The fence table's schema, keyed by branch."""

    async def check_fence(self, branch: EnlistedBranch, lock: str, token: int, kept_tokens: Collection[int]) -> None:
        """Check and store a lock's fencing token, once per transaction. Raises LockLost or one of BRANCH_ERRORS.

        ``kept_tokens`` belong to a joined function's earlier locks. These are still held, so their fences stay valid.
        """
        passed = self._tokens.setdefault(branch, {})
        if lock in passed:
            if passed[lock] != token and passed[lock] not in kept_tokens:
                raise LockLost(f"the lock {lock!r} was released or lost after this transaction called fence()")
            return
        passed[lock] = token
        name = branch.gid.branch
        database = branch.session.database
        if branch not in self._schemas:
            self._schemas[branch] = branch.place or await self._io.run(branch.session, find_table_prefix(database))
        newest = await self._io.run(
            branch.session, advance_fence(database, lock, token, self._transaction_tag, self._schemas[branch])
        )
        if newest > token:
            raise LockLost(
                f"a later holder of the lock {lock!r} has written to {name} (token {newest}; this transaction has "
                f"token {token})"
            )

    async def verify(self) -> None:
        """Make the transaction rollback-only if a fence was rolled back. Call this before the commit.

        Rolling back to a savepoint removes the fences set after it, even if a framework owns the savepoint. A newer
        lock holder may then have written to the database.
        """
        for branch, tokens in self._tokens.items():
            session = branch.session
            if self._rollback_only.failure() or session.is_failed():
                continue  # it cannot be committed anyway, and the commit reports the reason
            steps = holds_fences(session.database, tokens, self._transaction_tag, self._schemas.get(branch, ""))
            try:
                if not await self._io.run(session, steps):
                    self._rollback_only.set(CannotPrepare(_ROLLED_BACK_MESSAGE), branch)
            except BRANCH_ERRORS as error:
                self._rollback_only.set(error.with_traceback(None), branch)

    @property
    def _transaction_tag(self) -> int:
        """The number that identifies this transaction in the fence table.

        It consists of 62 random bits of the txid, so it fits into a BIGINT.
        """
        return int.from_bytes(self._txid[8:]) % (1 << 62)
