"""Begins a branch on a connection, and verifies that the connection leads to the named resource."""

from typing import Final

from raftcoord._internal.backoff import backoff
from raftcoord.client.txn.branches import (
    EnlistedBranch,
    get_connection_cache,
)
from raftcoord.client.txn.io import BlockIO
from raftcoord.databases.dialect import BranchLimits, SessionTimeouts
from raftcoord.databases.gid import Gid
from raftcoord.databases.owners import MarkerTableState
from raftcoord.databases.protocols import (
    NotSetUp,
    Occupied,
    Outdated,
    SqlError,
)
from raftcoord.databases.session import BaseSession

_POLL_S_MIN: Final = 0.002
_POLL_S_MAX: Final = 0.05
"""The maximum backoff between attempts to begin a branch in a busy database (s)."""


async def begin_branch(
    io: BlockIO,
    session: BaseSession,
    gid: Gid,
    wanted: BranchLimits,
    usual: dict[str, SessionTimeouts],
    deadline: float,
) -> EnlistedBranch:
    """Begin the branch ``gid``, and verify the database if the connection is new. Raises one of BRANCH_ERRORS.

    ``usual`` has the timeouts that new connections are expected to have, keyed by resource. This function updates it,
    and sets ``wanted.own``.
    """
    connection = get_connection_cache(session)
    leads_to = (gid.cluster, session.branch)
    place = connection.places.get(leads_to)
    is_new = place is None
    wanted.own = usual.get(session.branch) if is_new else connection.limits
    try:
        marks = await _begin(io, session, gid, wanted, deadline, checked=not is_new)
    except Outdated:
        usual.pop(session.branch, None)
        await io.restore_or_close(session)
        place = wanted.own = None
        marks = await _begin(io, session, gid, wanted, deadline, checked=False)
    connection.limits = wanted.own
    if is_new and marks is MarkerTableState.NAMED and wanted.own is not None and not wanted.is_joined:
        usual[session.branch] = wanted.own
    if marks and wanted.is_fresh and not session.joined:
        # The queries that verified the database have fixed the isolation level. The program may want to choose it,
        # so begin again.
        await io.restore_or_close(session)
        await _begin(io, session, gid, wanted, deadline, checked=True)
    if not marks:
        raise NotSetUp(
            "this connection's database has no marker table. Check that it is the correct database. To create the "
            f"table, run: raftcoord resource init {session.branch}"
        )
    if place is None:
        place = await io.run(session, session.dialect.read_current_prefix())
        if marks is MarkerTableState.NAMED:
            connection.places[leads_to] = place
    branch = EnlistedBranch(session, gid, place, connection)
    branch.has_idle_limit = bool(wanted.idle_ms)
    return branch


async def _begin(
    io: BlockIO, session: BaseSession, gid: Gid, wanted: BranchLimits, deadline: float, *, checked: bool
) -> MarkerTableState:
    """Begin the branch, polling while another transaction has the SQLite file locked.

    SQLite's busy timeout would block the event loop, and with it the transaction that holds the lock.
    """
    began = io.time()
    has_entered = False
    failures = 0
    while True:
        try:
            if not has_entered:
                await io.enter(session)
            has_entered = True
            return await io.run(session, session.dialect.begin_with_timeouts(gid, wanted, checked=checked))
        except (Occupied, SqlError) as error:
            if not isinstance(error, Occupied) and error.code not in session.database.transient:
                raise
            pause_s = backoff(failures, _POLL_S_MIN, _POLL_S_MAX)
            if io.time() + pause_s > min(began + session.lock_wait_s, deadline):
                raise Occupied(str(error)) from None
        await io.sleep(pause_s)
        failures += 1
