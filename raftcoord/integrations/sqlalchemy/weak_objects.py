"""Refers to the application's objects without keeping them in memory.

A query does not overwrite an object that is still in memory. A strong reference from raftcoord would therefore make a
view read old values, even after a lock.

Like internals.py, this file uses SQLAlchemy's private names. A ``state`` is an object's ``InstanceState``.
"""

from __future__ import annotations

import gc
import traceback
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from sqlalchemy import orm


class WeakObject:
    """A weak reference to an object of a session. If the object is released, another for its row takes its place."""

    def __init__(self, state: Any, *, has_unmapped: bool = True) -> None:
        self.state = state
        self.key = state.key
        attributes = (*state.mapper.column_attrs, *state.mapper.relationships)
        self.loaded_names = [each.key for each in attributes if each.key in state.dict]
        self.referents: list[WeakObject] = []
        """The mapped objects in the unmapped attributes."""
        self._save_unmapped(state.dict if has_unmapped else {})
        # No query returns an object that is outside the session, so keeping it is both harmless and necessary.
        self._outside_session = None if state.persistent else state.obj()

    @property
    def is_released(self) -> bool:
        """Whether the original object is no longer in memory."""
        return self.state.obj() is None

    def get_or_create(self, session: orm.Session, *, overwrite: bool = True) -> Any:
        """Return the object or its replacement, without a query. A new replacement has only expired attributes.

        Without ``overwrite``, the replacement keeps the unmapped attributes that it already has.
        """
        instance = self.state.obj()
        if instance is not None:
            return instance
        instance = session.identity_map.get(self.key)
        if instance is None:
            instance = self.state.manager.new_instance()
            state: Any = orm.attributes.instance_state(instance)
            state.key = self.key
            state.identity_token = self.state.identity_token
            state.session_id = session.hash_key
            session.identity_map.add(state)
            session.expire(instance)
        self.copy_unmapped(instance, session, overwrite=overwrite)
        self._copy_load_options(orm.attributes.instance_state(instance))
        return instance

    def save_again_on_release(self, on_saved: Callable[[WeakObject], None]) -> None:
        """Make a replacement receive the object's last unmapped attributes instead of its current ones.

        ``on_saved`` is called while the objects in those attributes are still in memory.
        """
        values = self.state.dict

        def save(_: object) -> None:
            self._save_unmapped(values)
            on_saved(self)

        self._release_callback = weakref.ref(self.state.obj(), save)

    def list_absent_referents(self, session: orm.Session) -> list[Any]:
        """Return the identities of the referents that ``copy_unmapped`` would have to create."""
        return [each.key for each in self.referents if each.key not in session.identity_map]

    def _save_unmapped(self, values: dict[str, Any]) -> None:
        unmapped = _read_unmapped_attributes(self.state, values)
        self._unmapped = {name: _convert(value, self._weaken) for name, value in unmapped.items()}

    def _weaken(self, value: Any) -> Any:
        if not hasattr(type(value), orm.ClassManager.MANAGER_ATTR):
            return value
        self.referents.append(WeakObject(orm.attributes.instance_state(value), has_unmapped=False))
        return self.referents[-1]

    def copy_unmapped(self, instance: Any, session: orm.Session, *, overwrite: bool) -> None:
        """Give a replacement the unmapped attributes, which no query can read."""

        def strengthen(value: Any) -> Any:
            return value.get_or_create(session) if type(value) is WeakObject else value

        values = orm.attributes.instance_dict(instance)
        for name, value in self._unmapped.items():
            if overwrite or name not in values:
                values[name] = _convert(value, strengthen)

    def _copy_load_options(self, state: Any) -> None:
        if not state.load_options:
            state.load_options = self.state.load_options
            state.load_path = self.state.load_path
            state.callables = dict(self.state.callables)


def release_variables(error: BaseException) -> None:
    """Release the local variables of the functions that ``error`` has ended.

    SQLAlchemy's errors are in reference cycles, so a failed attempt's objects would stay in memory during the retry.
    """
    for frame, _ in traceback.walk_tb(error.__traceback__):
        # Before Python 3.13, clear() would close a suspended coroutine. There, only finished frames are tracked.
        if gc.is_tracked(frame):
            with suppress(RuntimeError):  # the function is still running
                frame.clear()
    for each in error.exceptions if isinstance(error, BaseExceptionGroup) else ():
        release_variables(each)


def _read_unmapped_attributes(state: Any, values: dict[str, Any]) -> dict[str, Any]:
    """Return what the application has set on an object, except for the caches of properties and proxies."""
    found = {}
    for name, value in values.items():
        if value is state or name in state.manager or name.startswith("_AssociationProxy_"):
            continue
        if not is_cached_property(state.class_, name):
            found[name] = value
    return found


def is_cached_property(kind: type, name: str) -> bool:
    """Return whether an entry of an object's ``__dict__`` belongs to a descriptor, such as ``cached_property``."""
    return any(hasattr(vars(each).get(name), "__get__") for each in kind.__mro__)


def _convert(value: Any, convert: Callable[[Any], Any]) -> Any:
    """Apply ``convert`` to a value, or to the members of a built-in container. Copy it only if a member changes."""
    kind = type(value)
    if kind not in (list, tuple, set, dict):
        return convert(value)
    members = list(value.values() if kind is dict else value)
    converted = [convert(each) for each in members]
    if all(new is old for new, old in zip(converted, members, strict=True)):
        return value
    return dict(zip(value, converted, strict=True)) if kind is dict else kind(converted)
