"""Every use of private or undocumented names of FastAPI and Starlette. Check this file for each of their releases."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from fastapi import Request
from starlette.datastructures import FormData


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


def parsed_form(request: Request) -> FormData | None:
    """The form, if it has been read."""
    return request._form
