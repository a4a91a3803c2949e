"""Keeps a decorated view's work in the session that has its transaction.

Flask-SQLAlchemy creates another ``db.session`` after ``remove()``, and in each nested application context. That session
would commit without the view's key, and its steps would not commit with the view's rows.
"""

from contextlib import AbstractContextManager
from contextvars import ContextVar
from functools import cache
from typing import Any, Final, NamedTuple

from flask import Flask, current_app
from sqlalchemy import orm

from raftcoord.errors import LocalProtocolError
from raftcoord.integrations.sqlalchemy import Session


class _View(NamedTuple):
    app: Flask
    session: Session


_running: Final = ContextVar[_View | None]("raftcoord_flask_view", default=None)


def enter_view(session: Session) -> AbstractContextManager[object]:
    """Return a context in which a view of the current application runs with ``session``."""
    return _running.set(_View(current_app._get_current_object(), session))  # type: ignore[attr-defined]


def leave_view() -> AbstractContextManager[object]:
    """Return a context for work that is separate from the running view."""
    return _running.set(None)


def check_not_nested(session: orm.Session) -> None:
    """Raise LocalProtocolError if a decorated view of this application is running with another session."""
    view = _running.get()
    if view and view.app == current_app and view.session is not session and _is_in_view(view.session):
        raise LocalProtocolError(
            "raftcoord cannot be used in a nested application context of a decorated view, because that context has "
            "its own db.session, which does not commit with the view. Nothing was done. Remove `with "
            "app.app_context()`, or enter it only if has_app_context() is false"
        )


def keep_at_remove(scoped: Any) -> None:
    """Make ``scoped.remove()`` close a decorated view's session without replacing it."""
    if not hasattr(scoped, "_raftcoord_keeps_session"):
        scoped.__class__ = _make_subclass(scoped.__class__)


@cache
def _make_subclass(kind: Any) -> type:
    def remove(scoped: Any) -> None:
        if scoped.registry.has() and _is_in_view(scoped()):
            scoped.close()
        else:
            kind.remove(scoped)

    # A job's hash can include db.session, so neither its attributes nor the name of its class may change.
    members = {"remove": remove, "_raftcoord_keeps_session": True, "__module__": kind.__module__}
    return type(kind.__name__, (kind,), members)


def _is_in_view(session: orm.Session) -> bool:
    return isinstance(session, Session) and session._atomic.instead_of_commit is not None
