"""The part of a sweep that concerns the branches of joined services."""

import contextlib

from raftcoord.api import operations
from raftcoord.api.messages.handoff import BranchOutcome
from raftcoord.databases.gid import Gid
from raftcoord.databases.owners import Owner
from raftcoord.databases.protocols import BranchStatus, SqlError
from raftcoord.resolver.context import SweepContext
from raftcoord.resolver.rules import Act
from raftcoord.types import State, Verdict


class JoinedBranches:
    """Detects whether a joined service uses the database, and applies the outcomes of its branches."""

    def __init__(self, context: SweepContext) -> None:
        self._context = context
        self._session = context.session
        self._joins = False
        self._must_read_flag = True
        self._detaches = False

    def has_seen_flag(self) -> bool:
        """Return whether the join flag was set when it was last read. Any thread can call this method."""
        return self._joins

    def expire_flag(self) -> None:
        """Read the flag again at the end of this sweep. A finished branch may be a service's first."""
        self._must_read_flag = True

    def read_flag_if_expired(self) -> None:
        if self._must_read_flag:
            with contextlib.suppress(SqlError):  # the user may lack permission to read markers
                self.read_flag()

    def read_flag(self) -> bool:
        self._must_read_flag = False
        owner = Owner(self._context.cluster, self._context.name)
        if not self._joins and self._session.run(self._session.dialect.has_join_flag(owner)):
            self._detaches = self._session.run(self._session.dialect.detaches_on_prepare())
            self._joins = True
        return self._joins

    def try_to_end(self, outcome: BranchOutcome) -> bool:
        """Apply an outcome between sweeps, and return whether it took effect."""
        commits, dialect = outcome.verdict is Verdict.COMMIT, self._session.dialect
        end = dialect.commit_prepared if commits else dialect.rollback_prepared
        gid = self._context.make_gid(outcome.txid)
        try:
            # Only a sweep may end a branch that is bound to its session (holds.py).
            effect = self._session.run((end if self._detaches else dialect.read_branch_status)(gid))
        except SqlError:
            return False
        return effect is (BranchStatus.COMMITTED if commits else BranchStatus.ABSENT)

    def action_for_manual_commit(self, gid: Gid) -> Act:
        """Return the action for a joined branch whose transaction an operator has committed manually.

        A manual COMMIT differs from a normal one in that it has a reason. The nodes report it as the outcome of every
        branch of the transaction. However, a service may have prepared a branch that its caller never accepted. The
        branch is therefore committed only if the decision lists it, and is rolled back otherwise.
        """
        row = self._context.ledger.ask(operations.SHOW, gid.txid)
        if row is None or row["state"] is not State.COMMITTED:  # the responding node lags behind
            return Act.AGAIN
        return Act.COMMIT if gid.branch in row["branches"] else Act.ROLL_BACK
