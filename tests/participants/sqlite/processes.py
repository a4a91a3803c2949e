"""Run the SQLite participant as a process."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.participants.worker.fake_node import FakeNode


def cluster_yaml(directory: Path, node: FakeNode) -> Path:
    path = directory / "cluster.yaml"
    path.write_text(
        f"cluster: demo\ndata_dir: data\nnodes:\n  - {{name: n1, peer: 127.0.0.1:1, client: 127.0.0.1:{node.port}}}\n"
    )
    return path


@contextmanager
def process(config: Path, db: Path, *more: str) -> Iterator[subprocess.Popen[bytes]]:
    command = [
        sys.executable,
        "-m",
        "raftcoord.participants.sqlite",
        "--config",
        str(config),
        "--name",
        "bank-a",
        "--db",
        str(db),
    ]
    running = subprocess.Popen(
        [*command, *more],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
    )
    try:
        yield running
    finally:
        running.kill()
        running.communicate()


async def line_of(running: subprocess.Popen[bytes]) -> bytes:
    assert running.stdout is not None
    return await asyncio.wait_for(asyncio.to_thread(running.stdout.readline), 60)
