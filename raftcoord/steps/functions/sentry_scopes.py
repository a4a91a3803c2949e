"""Gives jobs the program's Sentry scopes, which hold its tags and scrubbers, but not those of a request."""

import sys
from contextvars import Context, ContextVar, copy_context
from copy import copy
from typing import Any, Final

_at_startup: Final[dict[ContextVar[Any], Any]] = {}


def _find_scopes() -> dict[ContextVar[Any], Any]:
    scope_class = getattr(sys.modules.get("sentry_sdk"), "Scope", None)
    scopes = {variable: value for variable, value in copy_context().items() if type(value) is scope_class}
    # Sentry's integrations name a request's scope, or start a span in it.
    is_request = any(getattr(each, name, None) for each in scopes.values() for name in ("_name", "_span"))
    return dict(_at_startup) if is_request else scopes


def save() -> None:
    """Save the current scopes for a worker that a request will start."""
    for variable, scope in _find_scopes().items():
        _at_startup.setdefault(variable, scope)


def new_context() -> Context:
    """Return a context that has only copies of the program's scopes."""
    context = Context()
    for variable, scope in _find_scopes().items():
        context.run(variable.set, copy(scope))
    return context
