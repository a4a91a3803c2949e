"""Lets a view's retry start from what the middleware and decorators had prepared for its first attempt.

They do not run again. So the failed attempt's changes to their objects are reverted, and the view is not retried if
something that they may have checked or set has changed.
"""

from collections.abc import Iterable
from typing import Any, Final

from django.contrib.sessions.backends.base import SessionBase
from django.db import connections
from django.db.models.base import Model, ModelState
from django.db.models.query import QuerySet
from django.utils.functional import SimpleLazyObject
from django.views import View

from raftcoord.django import private

_RESTORED_TYPES: Final = (Model, ModelState, QuerySet, SessionBase, SimpleLazyObject)


class RequestState:
    """The open connections, and the session and model instances in a view's ``arguments`` or on its request."""

    def __init__(self, request: Any, arguments: Iterable[object]) -> None:
        self.obstacle = ""
        """The reason why the view must not run again, which ``restore`` sets."""
        self._connections = [
            (each, each.connection)
            for each in connections.all(initialized_only=True)
            if each.connection is not None and each.vendor != "sqlite"
        ]
        self._instances: list[Any] = []
        self._contents: dict[int, tuple[Any, Any]] = {}
        """Each dictionary and list, with a shallow copy."""
        owners = [request, private.unwrap_request(request)]
        for each in arguments:
            self._remember(each)
            if issubclass(type(each), View):
                owners.append(each)
        self._attributes = [(vars(each), vars(each).copy()) for each in owners]
        for _, attributes in self._attributes:
            for value in filter(_is_restored, attributes.values()):
                self._remember(value)

    def _remember(self, value: Any) -> None:
        contents = vars(value) if _is_restored(value) else value
        if type(contents) not in (dict, list) or id(contents) in self._contents:
            return
        self._contents[id(contents)] = contents, contents.copy()
        if issubclass(type(value), Model):
            self._instances.append(value)
        for each in list(contents.values()) if isinstance(contents, dict) else contents:
            self._remember(each)

    def restore(self) -> None:
        """Revert the objects, and look for an obstacle. A ``request.user`` that was not loaded yet will load again.

        Call this between the transactions, because its queries would fix the next one's snapshot.
        """
        for attributes, before in self._attributes:
            for name in [name for name, value in attributes.items() if _is_restored(value)]:
                del attributes[name]
            for name in before.keys() - attributes.keys():
                attributes[name] = before[name]
        for contents, before in self._contents.values():
            if isinstance(contents, list):
                contents[:] = before
            else:
                for name in contents.keys() - before.keys():
                    del contents[name]
                contents.update(before)
        self.obstacle = self._find_obstacle()

    def _find_obstacle(self) -> str:
        for wrapper, earlier in self._connections:
            if wrapper.connection is not earlier:
                return f"a new connection to {wrapper.alias!r} would lack any settings that were made before the view"
        for instance in self._instances:
            if difference := _describe_difference(instance):
                return difference
        return ""


def _is_restored(value: object) -> bool:
    return issubclass(type(value), _RESTORED_TYPES)  # isinstance would load a lazy object


def _describe_difference(instance: Any) -> str:
    """Return how the loaded fields of a saved model instance differ from its row, or "" if they are equal."""
    if instance._state.adding:
        return ""
    model = instance._meta.object_name
    current = type(instance)._base_manager.using(instance._state.db).filter(pk=instance.pk).first()
    if current is None:
        return f"the {model} that was loaded before the view no longer exists"
    for name in (each.attname for each in instance._meta.concrete_fields):
        if name in vars(instance) and getattr(current, name) != getattr(instance, name):
            return (
                f"{model}.{name} differs between the database and the object that was loaded before the view. If a "
                "middleware or decorator changes that field, it must change both the object and its row, as save() does"
            )
    return ""
