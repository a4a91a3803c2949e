"""Runs docs/examples/consumer.py on a Redis stream, until the stream has no more messages.

    python -m tests.client.stream_consumer URL [ID]

The process is killed before it acknowledges the message with that id.
"""

import json
import os
import runpy
import signal
import sys
from collections.abc import Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import redis

from raftcoord import Client
from tests.support.paths import ROOT

STREAM = "payments"
GROUP = "consumers"


def load_consumer() -> dict[str, Any]:
    """Return the names that the example defines or imports."""
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(ROOT / "docs" / "examples")
        return runpy.run_path(str(ROOT / "docs" / "examples" / "consumer.py"))


def receive(broker: Any, fatal_id: str = "") -> Iterator[SimpleNamespace]:
    """Yield the unacknowledged messages, and then the new ones."""
    for position in ("0", ">"):
        for _, entries in broker.xreadgroup(GROUP, "consumer", {STREAM: position}):
            for entry_id, fields in entries:
                message = SimpleNamespace(**json.loads(fields[b"body"]))
                if message.id == fatal_id:
                    message.ack = partial(os.kill, os.getpid(), signal.SIGKILL)
                else:
                    message.ack = partial(broker.xack, STREAM, GROUP, entry_id)
                yield message


if __name__ == "__main__":
    with Client.from_env() as client:
        messages = receive(redis.Redis.from_url(sys.argv[1]), *sys.argv[2:])
        load_consumer()["consume"](client, messages)
