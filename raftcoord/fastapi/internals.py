"""Every use of private or undocumented names of FastAPI and Starlette. Check this file for each of their releases."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from fastapi import Request, Response
from starlette.applications import Starlette
from starlette.datastructures import FormData
from starlette.types import Receive, Scope, Send


def route_of(request: Request) -> Any:
    """Return the effective route. In newer FastAPI releases, the plain route lacks the defaults from include_router."""
    return request.scope.get("fastapi", {}).get("effective_route_context") or request.scope["route"]


def response_class_of(route: Any) -> Any:
    return getattr(route.response_class, "value", route.response_class)  # the default is in a placeholder


def dependencies_of(request: Request) -> Iterator[Any]:
    """Yield the callables of all dependencies, depth first. Stored scopes rely on this order."""

    def walk(dependant: Any) -> Iterator[Any]:
        for each in dependant.dependencies:
            yield each.call
            yield from walk(each)

    return walk(route_of(request).dependant)


def middleware_of(request: Request) -> Iterator[Any]:
    """Yield each middleware's class. For an ``@app.middleware`` function, yield the function instead."""
    for kind, *_, options in getattr(request.scope.get("app"), "user_middleware", ()):
        yield options.get("dispatch", kind)


def wrap_send(wrap: Callable[[Scope, Send], Send]) -> None:
    """Patch all Starlette applications to pass their ASGI ``send`` function through ``wrap``.

    A middleware cannot be used instead, because it would not see the responses for unhandled errors.
    """
    original = Starlette.__call__

    @functools.wraps(original)
    async def call(app: Starlette, scope: Scope, receive: Receive, send: Send) -> None:
        await original(app, scope, receive, wrap(scope, send))

    setattr(Starlette, "__call__", call)  # noqa: B010


@functools.cache
def wrap_requests(block: Callable[[], AbstractContextManager[None]]) -> None:
    """Patch all Starlette applications to handle each HTTP request, including its middleware, inside ``block``."""
    original = Starlette.__call__

    @functools.wraps(original)
    async def call(app: Starlette, scope: Scope, receive: Receive, send: Send) -> None:
        with block() if scope["type"] == "http" else nullcontext():
            await original(app, scope, receive, send)

    setattr(Starlette, "__call__", call)  # noqa: B010


def call_after_dependencies(request: Request, callback: Callable[[], None]) -> None:
    """Call ``callback`` when the code after every dependency's ``yield`` has run."""
    request.scope["fastapi_middleware_astack"].callback(callback)


def copy_response(response: Response) -> Response:
    """Return a shallow copy of ``response`` with its own header list."""
    own = copy.copy(response)
    own.raw_headers = list(response.raw_headers)
    vars(own).pop("_headers", None)
    return own


def parsed_form(request: Request) -> FormData | None:
    """Return the request's form data if Starlette has already parsed it, otherwise None."""
    return request._form
