"""Raises a database's refusal as an exception that is both Aborted and SQLAlchemy's own."""

from typing import Final

from sqlalchemy.engine import RootTransaction
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm.session import SessionTransaction

from raftcoord.client.txn.integration import services_of
from raftcoord.databases.failures import as_aborted, is_driver_error
from raftcoord.databases.protocols import SqlError
from raftcoord.errors import Aborted
from raftcoord.integrations.sqlalchemy import branches, internals
from raftcoord.integrations.sqlalchemy.atomic import Atomic, Attached

_REFUSAL_CODES: Final = ("22", "23", "40001", "40P01", "P0")
"""The SQLSTATE prefixes of invalid data, violated constraints, conflicts and exceptions in triggers.

After other errors, the outcome of a COMMIT may be unknown.
"""


def add_sqlalchemy_class(error: Aborted, transaction: SessionTransaction) -> Exception:
    """Return ``error`` with the class that SQLAlchemy raises for its cause. ``handle_error`` listeners are called."""
    if not is_driver_error(cause := error.__cause__) or isinstance(error, DBAPIError):
        return error
    for connection, begun, *_ in internals.connections_of(transaction).values():
        if (attached := Attached.of(connection.dialect)) and attached.branch == error.branch:
            wrapped = internals.wrap_driver_error(connection, begun, cause)
            if wrapped is cause:  # the connection was lost, and its adapter with it
                return error
            made = as_aborted(error, wrapped) if isinstance(wrapped, DBAPIError) else wrapped
            made.__cause__ = cause
            return made
    return error


def convert_refused_commit(error: DBAPIError, transaction: SessionTransaction, atomic: Atomic) -> Aborted | None:
    """Return ``error`` as Aborted if PostgreSQL has refused SQLAlchemy's own commit of a single connection."""
    entries = set(internals.connections_of(transaction).values())
    if len(entries) != 1 or error.connection_invalidated or not (code := sqlstate(error)).startswith(_REFUSAL_CODES):
        return None
    ((connection, begun, *_),) = entries
    attached = Attached.of(connection.dialect)
    if attached is None or not attached.joins or not isinstance(begun, RootTransaction):
        return None
    cause = branches.session(connection, attached.branch).dialect.classify_error(SqlError(code, str(error.orig)))
    txid = services_of(atomic.client).settings.new_txid()
    made = as_aborted(Aborted(txid, str(error.orig), attached.branch, cause, None), error, is_theirs=True)
    made.__cause__ = error.__cause__
    return made


def sqlstate(error: DBAPIError) -> str:
    fields = next(iter(getattr(error.orig, "args", ())), None)
    if isinstance(fields, dict):  # pg8000
        return str(fields.get("C"))
    return str(getattr(error.orig, "sqlstate", None) or getattr(error.orig, "pgcode", None))
