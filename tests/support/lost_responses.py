"""Loses a node's response to one kind of request."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from raftcoord.client.transport.requests import RequestExecutor


@contextmanager
def lose_next_response(operation: object, error: Exception) -> Iterator[None]:
    """Let the node execute the next request for ``operation``, and then raise ``error`` in the client."""
    ask = RequestExecutor.ask
    errors = [error]

    async def ask_and_lose(executor: RequestExecutor, asked: Any, *args: Any, **options: Any) -> Any:
        response = await ask(executor, asked, *args, **options)
        if asked is operation and errors:
            raise errors.pop()
        return response

    with patch.object(RequestExecutor, "ask", ask_and_lose):
        yield
