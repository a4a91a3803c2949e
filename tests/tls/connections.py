"""Connections to a node with TLS."""

from pathlib import Path
from typing import Any

from raftcoord import limits
from raftcoord.rpc.connection import Connection
from raftcoord.rpc.dial import connect
from raftcoord.tls.keyring import Keyring
from tests.node.world import End, Served


async def dialed(served: Served, who: Keyring | None) -> None:
    conn, _ = await greeted(served, who)
    conn.close("done")


async def greeted(served: Served, who: Keyring | None) -> tuple[Connection, dict[str, Any]]:
    return await connect(
        "127.0.0.1",
        served.node.client_port,
        End(),
        role="client",
        details={"name": "t"} if who is None else {"name": "t"} | who.hello_fields,
        max_frame_bytes=limits.CLIENT_FRAME_BYTES_MAX,
        label="t",
        timeout=5,
        tls=None if who is None else who.dialer("n1"),
    )


async def open_as(served: Served, path: Path) -> Connection:
    conn, _ = await greeted(served, Keyring(path))
    return conn
