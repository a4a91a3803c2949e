"""Makes a view's locking queries refresh what a login has read before the lock.

SQLAlchemy's ``populate_existing`` does that, but it also discards relationships and unflushed changes, so they are put
back after the query. A filtered collection cannot be read again, because only its own query has the filter.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from raftcoord.integrations.sqlalchemy import internals

if TYPE_CHECKING:
    from raftcoord.integrations.sqlalchemy.session import Session


class LockedRows:
    """Runs the locking queries of one view. Create it before the view runs."""

    def __init__(self, session: Session) -> None:
        self._session = session
        states, self._filtered = session.identity_map.all_states(), session._filtered_collections
        self._earlier = {(state, name): value for state in states for name, value in state.dict.items()}
        self.contained = {
            (state, name): internals.list_members(state, name)
            for state in states
            for name in internals.find_contained_collections(state, self._filtered)
        }
        """The members of the collections that the login has filtered."""
        self._always_flushes = not session.autoflush  # released programs may rely on this flush

    def execute(self, run: Callable[..., Any], statement: Any, given: Mapping[str, Any]) -> Any:
        """Return the result of ``run(statement)`` with the execution options ``given``."""
        session = self._session
        if self._always_flushes or (session.autoflush and internals.get_load_option(statement, given, "autoflush")):
            session.flush()
        if internals.get_load_option(statement, given, "populate_existing"):
            return run(statement)
        reloading = statement.execution_options(populate_existing=True)
        with internals.save_loaded_objects(session) as saved:
            result = run(reloading, execution_options={**given, "prebuffer_rows": True})
        stale = [(each, self._restore(each)) for each in saved if each.is_reloaded]
        with session.no_autoflush:
            for each, names in stale:
                if names:  # asynchronous code cannot load them on access
                    session.refresh(each.instance, names)
                for name, value in each.state.dict.items():
                    if (each.state, name) in self._earlier and value is not each.values.get(name):
                        self._earlier[each.state, name] = value
        return result

    def _must_keep(self, saved: internals.SavedObject, relationship: Any) -> bool:
        """Return whether the view has loaded the relationship, or a query has filtered it."""
        key = saved.state, relationship.key
        if key not in self._earlier or key in self.contained or relationship in self._filtered:
            return True
        is_replaced = saved.values[relationship.key] is not self._earlier[key]
        return is_replaced and relationship in self._session._filtered_collections

    def _restore(self, saved: internals.SavedObject) -> list[str]:
        """Put back what the view must keep, and return the names of the attributes that must be read again."""
        state, before, now = saved.state, saved.values, saved.state.dict
        loaded = [each for each in state.mapper.relationships if each.key in before]
        kept = [
            each.key
            for each in loaded
            if self._must_keep(saved, each)
            and all(  # a changed foreign key refers to another object
                before[name] == now[name]
                for name, column in state.mapper.columns.items()
                if column in each.local_columns and name in before and name in now
            )
        ]
        for each in loaded:
            if each.lazy in ("noload", None) and not now.get(each.key):  # the query has emptied it without reading it
                now.pop(each.key, None)
        saved.restore(kept)
        return [each.key for each in (*loaded, *state.mapper.column_attrs) if each.key in before.keys() - now.keys()]
