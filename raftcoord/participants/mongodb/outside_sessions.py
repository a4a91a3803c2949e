"""Refuses the operations of a participant's function that would run outside its transaction.

PyMongo binds a session in a context variable. An operation escapes if it names another session, or runs in a thread or
task that lacks the variable. Every operation passes the client's ``_tmp_session``, because a command listener cannot
refuse one.

The application's client also serves other threads. There, only the ``db`` that the function received shows that an
operation belongs to a function.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, NoReturn

from raftcoord._internal import versions
from raftcoord.errors import LocalProtocolError

_SESSION: Final = ContextVar[Any]("raftcoord MongoDB session", default=None)
OWN_OPERATION: Final = sentinel("OWN_OPERATION")
"""Takes the place of the session while raftcoord itself uses the client."""
_GUARDED: Final[dict[int, Any]] = {}
"""The clients of the open participants, keyed by the id of their ``db``. Several can share a client."""
_GUARDED_LOCK: Final = threading.Lock()


@contextmanager
def require_session(session: object) -> Iterator[None]:
    """Let the block, and the tasks that it starts, use only ``session``."""
    with _SESSION.set(session):
        yield


def guard_database(db: Any, *, is_own_client: bool) -> Callable[[], None]:
    """Add the checks to ``db``, which is only for the functions, and to its client. The result restores the client."""
    client = db.client
    if "_client" not in vars(db) or not all(hasattr(client, name) for name in ("_tmp_session", "_get_bound_session")):
        raise versions.make_unsupported_error("pymongo", "a way to check the session of each operation")
    with _GUARDED_LOCK:
        _GUARDED[id(db)] = client
        client._tmp_session = partial(_check_session, client, is_own_client)
    # Outside a function, ``db`` gets a second view of the client. A cursor still needs that to close.
    members = {"_tmp_session": property(_refuse_without_session), "__del__": lambda _: None}
    view: Any = object.__new__(type(type(client).__name__, (type(client),), members))
    view.__dict__ = vars(client)
    select_client = property(lambda _: view if _SESSION.get() is None else client)
    db.__class__ = type(type(db).__name__, (type(db),), {"_client": select_client})
    return partial(_release_client, db)


def _release_client(db: Any) -> None:
    with _GUARDED_LOCK:
        client = _GUARDED.pop(id(db), None)
        if client is not None and not any(each is client for each in _GUARDED.values()):
            del client._tmp_session


def _check_session(client: Any, is_own_client: bool, session: Any) -> Any:
    required = _SESSION.get()
    if required is None and is_own_client:
        _refuse_without_session(client)
    if required not in (None, OWN_OPERATION) and (session or client._get_bound_session()) is not required:
        raise LocalProtocolError(
            "a participant's function cannot use another MongoDB session, because its writes would remain after a "
            "rollback. The operation was not sent. Remove `session=` and any transaction that the function starts. "
            "For GridFS and other reads that a transaction does not allow, use a second client with its own `session=`"
        )
    return type(client)._tmp_session(client, session)


def _refuse_without_session(_: object) -> NoReturn:
    raise LocalProtocolError(
        "a participant's `db` cannot be used outside its function's thread or tasks, because the writes would remain "
        "after a rollback. The operation was not sent. Use `db` in the function itself"
    )
