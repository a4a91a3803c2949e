"""A port of 127.0.0.1 that refuses connections."""

import atexit
import socket
from typing import Final

_HELD: Final = socket.socket()
_HELD.bind(("127.0.0.1", 0))
atexit.register(_HELD.close)
CLOSED_PORT: Final[int] = _HELD.getsockname()[1]
"""This process has bound it and does not listen, so no other program can use it.

It differs between processes: do not use it in the parameters of a test, whose names must be the same for every worker.
"""
