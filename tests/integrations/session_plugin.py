"""A plugin for SQLAlchemy's own tests, which replaces each sqlalchemy.orm.Session with raftcoord's.

``pytest -p tests.integrations.session_plugin``. Every PostgreSQL engine of a session is attached, and the client uses
a real node.
"""

from __future__ import annotations

import itertools
from typing import Any

import pytest
from sqlalchemy import event, orm
from sqlalchemy.orm import events as orm_events
from sqlalchemy.orm import sessionmaker

from raftcoord import testing
from raftcoord.integrations.sqlalchemy import Session, attach
from raftcoord.integrations.sqlalchemy import session as ours
from raftcoord.integrations.sqlalchemy.atomic import Attached

_nodes = testing.cluster()
_client = _nodes.__enter__().client()
_names = (f"engine-{number}" for number in itertools.count())


class DropInSession(Session):
    """Created like SQLAlchemy's Session, without a client."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, client=_client, **options)

    def get_bind(self, *args: Any, **options: Any) -> Any:
        bind = super().get_bind(*args, **options)
        engine = getattr(bind, "engine", None)
        if engine is not None and engine.dialect.name == "postgresql" and Attached.of(engine.dialect) is None:
            attach(engine, next(_names))
        return bind


_clear = orm_events.SessionEvents._clear


def clear_theirs() -> None:
    """Many tests end by removing every listener. Without ours, the Session would be SQLAlchemy's, and the test would
    prove nothing.
    """
    _clear()
    for name in ("after_begin", "after_transaction_create", "after_transaction_end"):
        event.listen(Session, name, getattr(ours, f"_{name}"), insert=True)
    event.listen(Session, "after_commit", ours._after_savepoint_released, insert=True)


orm_events.SessionEvents._clear = clear_theirs  # type: ignore[method-assign]
DropInSession.__name__ = DropInSession.__qualname__ = "Session"
orm.Session = DropInSession  # type: ignore[misc]
defaults = sessionmaker.__init__.__kwdefaults__ or {}
assert defaults["class_"] is Session.__mro__[1]
defaults["class_"] = DropInSession


def pytest_unconfigure(config: pytest.Config) -> None:
    """Stop the node after the tests."""
    _client.close()
    _nodes.__exit__(None, None, None)
