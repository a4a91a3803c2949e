"""Every use of private or undocumented names of FastAPI and Starlette. Check this file for each of their releases."""

import copy
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from fastapi import APIRouter, Depends, Request, Response
from fastapi.routing import APIRoute
from starlette.datastructures import FormData
from starlette.types import Receive, Scope, Send

from raftcoord._internal.versions import make_unsupported_error, require_names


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


def check_request(request: Request) -> None:
    """Raise ConfigError unless the request has FastAPI's exit stacks, which are first used after the transaction."""
    for name in "fastapi_middleware_astack", "fastapi_inner_astack", "fastapi_function_astack":
        if name not in request.scope:
            raise make_unsupported_error("fastapi", f"the scope entry {name!r}")


def raise_in_dependencies(request: Request, error: Exception) -> None:
    """Raise ``error`` at each dependency's ``yield`` when the endpoint has returned, and then send its response.

    If the endpoint raised the error instead, the application's handler for that status could replace the response,
    and drop headers such as Retry-After.
    """
    of_request, of_function = request.scope["fastapi_inner_astack"], request.scope["fastapi_function_astack"]

    async def unwind() -> None:
        try:
            async with of_request.pop_all(), of_function.pop_all():
                raise error
        except Exception as raised:
            if raised is not error:
                raise

    of_function.push_async_callback(unwind)  # it runs first, and in the task that has entered the dependencies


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


def check_names() -> None:
    """Raise ConfigError if FastAPI or Starlette lacks a name."""
    response = Response()
    _ = response.headers
    require_names("starlette", response, "_headers raw_headers")
    require_names("starlette", Request({"type": "http"}), "_form")
    _check_included_routes()


def _check_included_routes() -> None:
    """Route one request, to check that ``route_of`` finds the dependencies that were passed to ``include_router``.

    An API key among them separates the idempotency keys of different callers.
    """

    class Probe(APIRoute):
        async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
            require_names("fastapi", route_of(request := Request(scope)), "dependant")
            if not any(dependencies_of(request)):
                raise make_unsupported_error("fastapi", "the scope entry 'effective_route_context'")

    inner = APIRouter(route_class=Probe)
    inner.add_api_route("/", lambda: None)
    outer: Any = APIRouter()
    outer.include_router(inner, dependencies=[Depends(lambda: None)])
    scope = {"type": "http", "method": "GET", "path": "/", "headers": [], "query_string": b""}
    with suppress(StopIteration):  # routing does not wait, so it needs no event loop
        outer(scope, None, None).send(None)


check_names()
