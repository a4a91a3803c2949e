"""Finds free ports on this machine."""

import contextlib
import random
import socket
from collections import deque
from typing import Final

from raftcoord.errors import ConfigError

_PORTS: Final = range(10_000, 32_000)
"""Candidate ports, all below the ephemeral ranges.

The system could give an ephemeral port to an outgoing connection while a node is down.
"""

_recent: Final[deque[int]] = deque(maxlen=1_000)
"""The ports that were returned last. Their servers may not have started yet."""


def is_listening(host: str, port: int) -> bool:
    """Return whether the port accepts a connection within a second."""
    try:
        socket.create_connection((host, port), timeout=1).close()
    except OSError:
        return False
    return True


def find_free_ports(count: int) -> list[int]:
    """Return ``count`` unused ports. Each stays bound until all are found, so that they are distinct."""
    rng = random.SystemRandom()
    with contextlib.ExitStack() as held:
        ports: list[int] = []
        for _ in _PORTS:
            if len(ports) == count:
                return ports
            port = rng.choice(_PORTS)
            if port in _recent.copy():  # another thread may append
                continue
            probe = held.enter_context(socket.socket())
            with contextlib.suppress(OSError):
                probe.bind(("127.0.0.1", port))
                ports.append(port)
                _recent.append(port)
    raise ConfigError(f"there are no {count} free ports on 127.0.0.1; stop what holds them (`ss -ltn`)")
