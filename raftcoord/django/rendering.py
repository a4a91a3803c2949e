"""Renders a TemplateResponse before the commit. Django renders it after the view, which is too late to store it."""

from __future__ import annotations

import functools
from typing import Any, Final

from asgiref.sync import iscoroutinefunction

from raftcoord._internal import user_code
from raftcoord.django import private

_HOOKS: Final = "_raftcoord_template_hooks"
"""The attribute of a request that holds the ``process_template_response`` hooks of its middleware."""
_RENDERED: Final = "_raftcoord_rendered"
"""The attribute of a request whose middleware has processed the TemplateResponse."""


def rendered(request: Any, response: Any) -> Any:
    """The final response, after each middleware's ``process_template_response``."""
    for hook in vars(request).get(_HOOKS, ()):
        response = user_code.call(hook, request, response)
    response = response.render()
    setattr(request, _RENDERED, True)
    return response


@functools.cache
def skip_repeated_hooks() -> None:
    """Give each request its handler's hooks, and keep Django from calling them again after ``rendered``."""
    private.intercept_template_hooks(_unless_rendered, lambda request, hooks: setattr(request, _HOOKS, hooks))


def _unless_rendered(hook: Any) -> Any:
    def is_done(request: Any, response: Any) -> bool:
        return hasattr(request, _RENDERED) and getattr(response, "is_rendered", False)

    def plain(request: Any, response: Any) -> Any:
        return response if is_done(request, response) else hook(request, response)

    async def asynchronous(request: Any, response: Any) -> Any:
        return response if is_done(request, response) else await hook(request, response)

    wrapper: Any = asynchronous if iscoroutinefunction(hook) else plain
    wrapper.__self__ = getattr(hook, "__self__", hook)  # Django names its class in errors
    return wrapper
