"""Refuses a view's locking query if it could return values that were read before the lock.

SQLAlchemy does not overwrite an object that is in memory, unless the query has ``populate_existing``. The check
compares classes, not rows, so the first test of a view shows the refusal.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any, Final
from weakref import WeakSet

from sqlalchemy import Select, inspect, orm

from raftcoord.errors import LocalProtocolError
from raftcoord.integrations.sqlalchemy import internals

_EAGER_STRATEGIES: Final = ("joined", False, "selectin", "subquery", "immediate")


class LockGuard:
    """Checks the locking queries of one attempt. ``states`` belong to the objects that were loaded before the view."""

    def __init__(self, session: orm.Session, states: Iterable[orm.InstanceState[Any]]) -> None:
        self._session = session
        self._must_flush = not session.autoflush
        self._unlocked = defaultdict[orm.Mapper[Any], WeakSet[orm.InstanceState[Any]]](WeakSet)
        """The objects that were loaded without a lock."""
        self._locking: list[orm.Mapper[Any]] = []
        """The classes that the latest statement selects, if it is a lock."""
        for state in states:
            self.on_load(state)

    def on_load(self, state: orm.InstanceState[Any]) -> None:
        if not any(map(state.mapper.isa, self._locking)):
            self._unlocked[state.mapper].add(state)

    def before_execute(self, statement: Any, options: Mapping[str, Any]) -> None:
        """Raise LocalProtocolError if ``statement`` is a lock that could return old values."""
        self._locking = []
        if not isinstance(statement, Select) or internals.is_unlocked_select(statement):
            return
        selected = _list_selected(statement)
        if not internals.has_populate_existing(self._session, statement, options):
            overwritten = selected if internals.is_refresh(statement) else []
            self._check({*selected}.difference(overwritten) | _find_eagerly_loaded(statement, selected))
        if self._must_flush:  # populate_existing discards unflushed changes
            self._session.flush()
        self._locking = selected

    def _check(self, returned: set[orm.Mapper[Any]]) -> None:
        for mapper, states in self._unlocked.items():
            if any(_can_return(each, mapper) for each in returned) and any(map(_has_values, states)):
                name = mapper.class_.__name__
                raise LocalProtocolError(
                    f"the locking query can load {name} objects, and this request has already loaded one without a "
                    "lock, so SQLAlchemy would keep its old values. Nothing was locked. Lock with "
                    "get(..., with_for_update=True, populate_existing=True) or "
                    "execution_options(populate_existing=True), and name the relationships that you read afterwards. "
                    "To take only the lock, select the primary key"
                )


def _has_values(state: orm.InstanceState[Any]) -> bool:
    return state.persistent and not state.expired and state.obj() is not None


def _can_return(queried: orm.Mapper[Any], loaded: orm.Mapper[Any]) -> bool:
    # Without a discriminator, an object has the class of the first query that returned its row.
    return loaded.isa(queried) or (queried.polymorphic_on is None and loaded.common_parent(queried))


def _list_selected(lock: Select[Any]) -> list[orm.Mapper[Any]]:
    """Return the classes whose objects a query selects. Single columns are always current."""
    entities = (inspect(each["expr"], raiseerr=False) for each in lock.column_descriptions)
    return [each.mapper for each in entities if isinstance(each, orm.Mapper | orm.util.AliasedInsp)]


def _find_eagerly_loaded(lock: Select[Any], selected: list[orm.Mapper[Any]]) -> set[orm.Mapper[Any]]:
    """Return the classes that a query may load through relationships, because of its options or their mapping."""
    named = {each.attribute for each in internals.list_loads(lock) if each.strategy in _EAGER_STRATEGIES}

    def list_eager(mapper: orm.Mapper[Any]) -> list[orm.RelationshipProperty[Any]]:
        relationships = (each for kind in mapper.self_and_descendants for each in kind.relationships)
        return [each for each in relationships if each.lazy in _EAGER_STRATEGIES or named & {each, None}]

    pending = [each for mapper in selected for each in list_eager(mapper)]
    if names := internals.get_refreshed_names(lock):
        pending = [each for mapper in selected for each in mapper.relationships if each.key in names]
    found = set()
    while pending:
        if (mapper := pending.pop().mapper) not in found:
            found.add(mapper)
            pending += list_eager(mapper)
    return found
