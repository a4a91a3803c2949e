"""Renders a TemplateResponse before the commit. Django renders it after the view, which is too late to store it."""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from asgiref.sync import iscoroutinefunction
from django.conf import settings
from django.core.exceptions import MiddlewareNotUsed
from django.core.handlers.base import BaseHandler
from django.http import HttpResponse
from django.utils.module_loading import import_string

from raftcoord._internal import user_code

_RENDERED: Final = "_raftcoord_rendered"
"""The attribute of a request whose middleware has processed the TemplateResponse."""


def rendered(request: Any, response: Any) -> Any:
    """The final response, after each middleware's ``process_template_response``."""
    for hook in _hooks(tuple(settings.MIDDLEWARE)) if request.resolver_match else ():
        response = user_code.call(hook, request, response)
    response = response.render()
    setattr(request, _RENDERED, True)
    return response


@functools.cache
def _hooks(names: tuple[str, ...]) -> list[Callable[..., Any]]:
    """A view cannot reach the handler's middleware objects, so these are separate ones."""
    hooks = []
    for middleware in map(import_string, reversed(names)):
        if hasattr(middleware, "process_template_response"):
            with suppress(MiddlewareNotUsed):
                hooks.append(middleware(lambda _: HttpResponse()).process_template_response)
    return hooks


@functools.cache
def skip_repeated_hooks() -> None:
    """Keep Django from calling the hooks again. It calls them for every response that has a ``render`` method."""
    load = BaseHandler.load_middleware

    @functools.wraps(load)
    def load_middleware(handler: Any, *args: Any, **kwargs: Any) -> None:
        load(handler, *args, **kwargs)
        handler._template_response_middleware = list(map(_unless_rendered, handler._template_response_middleware))

    BaseHandler.load_middleware = load_middleware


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
