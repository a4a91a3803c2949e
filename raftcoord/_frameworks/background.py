"""Lets Starlette's background tasks start transactions while a dependency's transaction is still open.

They run after the response, in the context of the request. A refusal there would reach the dependency, which would roll
back an order although its caller has received a success.
"""

import functools
import sys
from typing import Any

from raftcoord._internal.enclosures import separately


def separate_background_tasks() -> None:
    """Make background tasks independent of their request's transactions, if the program has imported Starlette."""
    if (task_class := getattr(sys.modules.get("starlette.background"), "BackgroundTask", None)) is not None:
        _patch(task_class)


@functools.cache
def _patch(task_class: Any) -> None:
    original = task_class.__call__

    @functools.wraps(original)
    async def call(task: Any) -> None:
        with separately():
            await original(task)

    task_class.__call__ = call
