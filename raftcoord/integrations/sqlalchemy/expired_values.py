"""Keeps what listeners for ``after_commit`` need from a view's ``commit()`` until the real commit.

They need the values that the view's ``commit()`` has expired, and the unmapped attributes of the objects that it has
released. A ``state`` is an object's ``InstanceState``.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakValueDictionary

from sqlalchemy import orm

from raftcoord.integrations.sqlalchemy import internals, loaded_objects
from raftcoord.integrations.sqlalchemy.events import is_own_listener
from raftcoord.integrations.sqlalchemy.weak_objects import WeakObject


class _RowValues(dict[str, Any]):
    """A row's saved values. Unlike a plain dictionary, it can be the target of a weak reference."""


_shared_values: Final = WeakValueDictionary[tuple[int, Any], _RowValues]()
"""The saved values, keyed by the id of their ExpiredValues and by the row's identity."""


class ExpiredValues:
    """The values that a view's ``commit()`` has expired before the real commit.

    Listeners for ``after_commit`` cannot load them, and rely on SQLAlchemy expiring them only afterwards.
    """

    def __init__(self) -> None:
        self.saved: WeakKeyDictionary[orm.InstanceState[Any], dict[str, Any]] = WeakKeyDictionary()
        """Each object's values. The value of a relationship is a list of WeakObject."""
        self._lent: list[tuple[orm.InstanceState[Any], set[str]]] = []
        self._overwritten = WeakKeyDictionary[orm.SessionTransaction, list[tuple[_RowValues, dict[str, Any]]]]()
        """The rows that were flushed in each savepoint, with their earlier values."""
        self._members: dict[Any, WeakObject] = {}
        """The most recently saved object for each row in a relationship, keyed by the row's identity."""

    def save(self, session: orm.Session) -> None:
        if not all(map(is_own_listener, internals.get_listeners(session, "after_commit"))):
            self._save_states(session.identity_map.all_states())

    def save_flushed(self, session: orm.Session) -> None:
        """Update the saved values after a later flush, because its objects may be released before the commit."""
        if not self.saved:
            return
        states = [orm.attributes.instance_state(each) for each in session.dirty]
        savepoint = session.get_nested_transaction()
        while savepoint is not None and savepoint.parent is not None:
            self._overwritten.setdefault(savepoint, []).extend((row, dict(row)) for row in map(self._get_row, states))
            savepoint = savepoint.parent
        self._save_states(states)

    def discard_flushed(self, savepoint: orm.SessionTransaction) -> None:
        """Put back the values that were saved before a savepoint that has been rolled back."""
        for row, earlier in reversed(self._overwritten.pop(savepoint, [])):
            row.clear()
            row.update(earlier)

    def _get_row(self, state: Any) -> _RowValues:
        return _shared_values.setdefault((id(self), state.key), _RowValues())

    def clear(self) -> None:
        self.saved.clear()
        self._overwritten.clear()
        self._members.clear()

    def restore_unmapped(self, session: orm.Session, state: Any) -> None:
        """Give a newly loaded object the unmapped attributes of the one that the view's ``commit()`` has released.

        The listeners have not run yet, and may need those attributes, such as a list of events to publish.
        """
        if state.key in self._members:
            self._restore_rows(session, [state.key])

    def _restore_rows(self, session: orm.Session, keys: list[Any]) -> None:
        """Restore the unmapped attributes of the objects with these identities, and of those that they lead to."""
        pending = list(keys)
        while pending:
            key = pending.pop()
            member = self._members.get(key)
            instance = session.identity_map.get(key)
            if instance is not None and member is not None and member.is_released:
                # The copy creates these objects without a query, so no reconstructor runs.
                pending += member.list_absent_referents(session)
                member.copy_unmapped(instance, session, overwrite=True)
                self._track(orm.attributes.instance_state(instance))

    def track_revived(self, states: Iterable[Any]) -> None:
        """Continue to track the objects that a lock has released and revived."""
        for state in states:
            if state.key in self._members:
                self._track(state)

    def _track(self, state: Any) -> list[Any]:
        """Track an object, and the untracked objects that its unmapped attributes lead to. Return their states."""
        tracked = []
        pending = [state]
        while pending:
            state = pending.pop()
            instance = state.obj()  # this reference keeps it in memory until it is tracked
            if instance is not None and state.persistent:
                member = self._members[state.key] = WeakObject(state)
                # The view may still remove events, which must not come back.
                member.save_again_on_release(self._track_new_referents)
                pending += self._list_untracked_referents(member)
                tracked.append(state)
        return tracked

    def _track_new_referents(self, member: WeakObject) -> None:
        if self._members.get(member.key) is member:
            for state in self._list_untracked_referents(member):
                self._save_states(self._track(state))

    def _list_untracked_referents(self, member: WeakObject) -> list[Any]:
        return [each.state for each in member.referents if each.key not in self._members]

    def _get_member(self, session: orm.Session, member: WeakObject) -> Any:
        newest = self._members.get(member.key, member) if member.is_released else member
        absent = newest.list_absent_referents(session) if newest.is_released else []
        instance = newest.get_or_create(session, overwrite=False)
        self._restore_rows(session, absent)
        return instance

    def _save_states(self, states: list[Any]) -> None:
        for state in states:
            values = {name: value for name, value in state.dict.items() if name in state.manager}
            for each in loaded_objects.list_loaded_relationships(state, values):
                values[each.key] = [WeakObject(member) for member in loaded_objects.list_related(state, each)]
                for member in values[each.key]:
                    self._track(member.state)
            if state.key in self._members:
                self._track(state)
            # All objects for one row share their values, so that the newest ones are lent.
            self.saved[state] = self._get_row(state)
            self.saved[state].update(values)

    def lend(self, session: orm.Session) -> None:
        """Put back the values that have not been loaded again."""
        states = [each() for each in self.saved.keyrefs()]  # a copy, because a garbage collection can save more objects
        pending = [(state, state.obj()) for state in states if state is not None and state.obj() is not None]
        tracked = dict(self._members)
        seen = {state for state, _ in pending}
        relationships = []
        for original, instance in pending:  # the loop appends the replacements of released objects
            state = orm.attributes.instance_state(instance)
            saved = self.saved.get(original) or self._get_row(original)
            missing = {name: value for name, value in saved.items() if name not in state.dict}
            self._lent.append((state, set(missing)))
            reachable = list(tracked[state.key].referents) if state.key in tracked else []
            for each in loaded_objects.list_loaded_relationships(state, saved):
                members = [self._get_member(session, member) for member in saved[each.key]]
                reachable += [one for member in saved[each.key] for one in (member, *member.referents)]
                if missing.pop(each.key, None) is not None:
                    relationships.append((state, each.key, members))
            for weak in reachable:
                if weak.state not in seen:
                    seen.add(weak.state)
                    pending.append((weak.state, self._get_member(session, weak)))
            state.dict.update(missing)
        for state, name, related in relationships:  # last, because a dictionary's keys come from its members' columns
            loaded_objects.set_related(state, name, related)

    def end_loan(self, *, keep: bool) -> None:
        lent, self._lent = self._lent, []
        for state, names in () if keep else lent:
            for name in names & state.unmodified:
                state.dict.pop(name, None)
