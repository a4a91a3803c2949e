"""Detects that Starlette sends a response while a transaction's block is still open.

A FastAPI dependency keeps its block open during a streamed body, the background tasks and the cleanup of other
dependencies. If a transaction in that code were refused as nested, the error would roll back a request whose caller has
received a success. Starlette has no event for the response, so its response classes are wrapped.
"""

import functools
import sys
from typing import Any

from raftcoord._internal.enclosures import note_response


def watch_responses() -> None:
    """Make each response call ``note_response``, if the program has imported Starlette."""
    if (response_class := getattr(sys.modules.get("starlette.responses"), "Response", None)) is not None:
        _wrap_with_subclasses(response_class)


@functools.cache
def _wrap_with_subclasses(response_class: Any) -> None:
    for subclass in response_class.__subclasses__():
        _wrap_with_subclasses(subclass)
    if (original := vars(response_class).get("__call__")) is None:
        return

    @functools.wraps(original)
    async def send_response(*args: Any, **kwargs: Any) -> Any:
        note_response()
        return await original(*args, **kwargs)

    response_class.__call__ = send_response
