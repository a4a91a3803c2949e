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
        self._earlier = {(state, name) for state in session.identity_map.all_states() for name in state.dict}
        self._always_flushes = not session.autoflush  # released programs may rely on this flush

    def execute(self, run: Callable[..., Any], statement: Any, given: Mapping[str, Any]) -> Any:
        """Return the result of ``run(statement)`` with the execution options ``given``."""
        session = self._session
        if self._always_flushes or (session.autoflush and internals.get_load_option(statement, given, "autoflush")):
            session.flush()
        if internals.get_load_option(statement, given, "populate_existing"):
            return run(statement)
        saved = [internals.SavedObject(each) for each in session.identity_map.all_states()]
        reloading = statement.execution_options(populate_existing=True)
        result = run(reloading, execution_options={**given, "prebuffer_rows": True})
        stale = [(each.instance, self._restore(each)) for each in saved if each.is_reloaded]
        with session.no_autoflush:
            for instance, names in stale:
                if names:  # asynchronous code cannot load them on access
                    session.refresh(instance, names)
        return result

    def _restore(self, saved: internals.SavedObject) -> list[str]:
        """Put back what the view must keep, and return the names of the attributes that must be read again."""
        state, before, now = saved.state, saved.values, saved.state.dict
        loaded = [each for each in state.mapper.relationships if each.key in before]
        kept = [
            each.key
            for each in loaded
            if ((state, each.key) not in self._earlier or each in self._session._filtered_collections)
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
