"""The savepoints of a transaction block: ``with tx.savepoint()``."""

from collections.abc import Callable, Sequence
from typing import Final

from raftcoord.client.txn.branches import EnlistedBranch
from raftcoord.client.txn.io import BRANCH_ERRORS, BlockIO
from raftcoord.client.txn.rollback_only import RollbackOnly
from raftcoord.databases.protocols import CannotPrepare, SqlProgram, Statement
from raftcoord.errors import AbortCause

_INTERRUPTED_ERROR: Final = CannotPrepare(
    "a savepoint operation was interrupted, so the branches may be inconsistent", AbortCause.OTHER
)
"""A template for the application's exception. This instance is never raised."""


class Savepoints:
    """A transaction's savepoint stack. Each savepoint is set in every branch under the same name.

    The open savepoints are also set in any branch that begins later, so that a rollback covers its work too. If a
    savepoint statement fails in any branch, the transaction becomes rollback-only, because the branches would diverge.
    """

    def __init__(self, io: BlockIO, branches: Sequence[EnlistedBranch], rollback_only: RollbackOnly) -> None:
        """Create an empty savepoint stack. Branches that are enlisted later must be appended to ``branches``."""
        self._io = io
        self._branches = branches
        self._rollback_only = rollback_only
        self._open: dict[str, Callable[[], None]] = {}
        """The rollback callbacks of the open savepoints, keyed by name."""
        self._count = 0

    async def set(self, mark: Callable[[], Callable[[], None]]) -> str:
        """Create a savepoint in every branch, and return its name. ``mark`` is ``mark_rollback_point``."""
        for branch in self._branches:
            branch.session.check_result_finished()
        self._count += 1
        name = f"raftcoord_savepoint_{self._count}"
        await self._execute_in_all_branches(f"SAVEPOINT {name}")
        self._open[name] = mark()
        return name

    async def release(self, name: str) -> None:
        """Release the savepoint, keeping its work."""
        self._pop_savepoint(name)
        await self._execute_in_all_branches(f"RELEASE SAVEPOINT {name}")

    async def rollback_to(self, name: str) -> None:
        """Roll back to the savepoint, and release it."""
        self._rollback_only.begin_critical_section(
            _INTERRUPTED_ERROR
        )  # Ctrl-C may come after the calls are undone and before the branches are
        if name in self._open:
            self._open[name]()
        self._pop_savepoint(name)
        await self._execute_in_all_branches(f"ROLLBACK TO SAVEPOINT {name}", f"RELEASE SAVEPOINT {name}")
        self._rollback_only.end_critical_section(_INTERRUPTED_ERROR)

    @property
    def are_open(self) -> bool:
        """Whether the transaction is inside a savepoint."""
        return bool(self._open)

    def recreate_in_new_branch(self) -> SqlProgram[None]:
        """Return a SQL program that creates the open savepoints in a new branch."""
        return _run_statements(*(f"SAVEPOINT {name}" for name in self._open))

    def _pop_savepoint(self, name: str) -> None:
        """Remove the savepoint and all later ones from the stack."""
        names = list(self._open)
        for inner in names[names.index(name) :] if name in names else ():
            del self._open[inner]

    async def _execute_in_all_branches(self, *statements: str) -> None:
        """Execute the statements in every branch, even if one branch fails."""
        self._rollback_only.begin_critical_section(_INTERRUPTED_ERROR)
        for branch in self._branches:
            try:
                await self._io.run(branch.session, _run_statements(*statements))
            except BRANCH_ERRORS as error:
                self._rollback_only.set(error, branch)
        self._rollback_only.end_critical_section(_INTERRUPTED_ERROR)


def _run_statements(*statements: str) -> SqlProgram[None]:
    for sql in statements:
        yield Statement(sql, given=True)
