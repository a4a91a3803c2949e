"""Every use of private or undocumented names of FastAPI and Starlette. Check this file for each of their releases."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Iterator
from typing import Any

from fastapi import Request, Response
from starlette.applications import Starlette
from starlette.datastructures import FormData
from starlette.types import Receive, Scope, Send


def route_of(request: Request) -> Any:
    """In newer releases of FastAPI, the route itself does not have the defaults from include_router."""
    return request.scope.get("fastapi", {}).get("effective_route_context") or request.scope["route"]


def response_class_of(route: Any) -> Any:
    return getattr(route.response_class, "value", route.response_class)  # the default is in a placeholder


def dependencies_of(request: Request) -> Iterator[Any]:
    """The callable of each dependency, followed by those that it depends on. Stored scopes rely on this order."""

    def below(dependant: Any) -> Iterator[Any]:
        for each in dependant.dependencies:
            yield each.call
            yield from below(each)

    return below(route_of(request).dependant)


def middleware_of(request: Request) -> Iterator[Any]:
    """The class of each middleware of the application, or the function of ``@app.middleware``."""
    for kind, *_, options in getattr(request.scope.get("app"), "user_middleware", ()):
        yield options.get("dispatch", kind)


def wrap_sending(wrap: Callable[[Scope, Send], Send]) -> None:
    """Replace ``send`` in all applications. No middleware of theirs receives the response for an unhandled error."""
    original = Starlette.__call__

    @functools.wraps(original)
    async def call(app: Starlette, scope: Scope, receive: Receive, send: Send) -> None:
        await original(app, scope, receive, wrap(scope, send))

    setattr(Starlette, "__call__", call)  # noqa: B010


def after_dependencies(request: Request, callback: Callable[[], None]) -> None:
    """Call ``callback`` when the code after every dependency's ``yield`` has run."""
    request.scope["fastapi_middleware_astack"].callback(callback)


def copy_of(response: Response) -> Response:
    """A copy with its own headers."""
    own = copy.copy(response)
    own.raw_headers = list(response.raw_headers)
    vars(own).pop("_headers", None)
    return own


def parsed_form(request: Request) -> FormData | None:
    """The form, if it has been read."""
    return request._form
