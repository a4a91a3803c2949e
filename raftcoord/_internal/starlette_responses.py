"""Detects that Starlette sends a response while a transaction's block is still open.

A FastAPI dependency keeps its block open during a streamed body, the background tasks and the cleanup of other
dependencies. If a transaction in that code were refused as nested, the error would roll back a request whose caller has
received a success. Starlette has no event for the response, so its response classes are wrapped.
"""

import functools
import sys
from typing import Any

from raftcoord._internal.enclosures import responding


def watch_responses() -> None:
    """Make the code that follows each response run inside ``responding``, if the program has imported Starlette."""
    if (response_class := getattr(sys.modules.get("starlette.responses"), "Response", None)) is not None:
        _wrap_with_subclasses(response_class)


def _wrap_with_subclasses(response_class: Any) -> None:
    _wrap(response_class)
    for subclass in response_class.__subclasses__():  # one may have been defined since the last call
        _wrap_with_subclasses(subclass)


@functools.cache
def _wrap(response_class: Any) -> None:
    if (original := vars(response_class).get("__call__")) is None:
        return

    @functools.wraps(original)
    async def send_response(response: object, scope: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
        _extend_to_dependencies(response, scope)
        with responding(response):
            return await original(response, scope, *args, **kwargs)

    response_class.__call__ = send_response


def _extend_to_dependencies(response: object, scope: dict[str, Any]) -> None:
    """Make FastAPI clean up the request's dependencies inside ``responding`` too.

    That must end with the request, because a test client runs the application in its caller's context.
    """
    dependencies, request = scope.get("fastapi_inner_astack"), scope.get("fastapi_middleware_astack")
    if dependencies is not None and request is not None:
        dependencies.callback(request.enter_context, responding(response))
