"""Print the Python calls per transfer between the README's two accounts.

    .venv/bin/python scripts/count_calls.py

To measure another commit, put its source on PYTHONPATH. The script starts each node and participant as a copy of
itself, which answers each line of its input with its count.
"""

import asyncio
import itertools
import json
import os
import re
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from contextlib import ExitStack
from pathlib import Path

import raftcoord

SCRIPT = Path(__file__).resolve()
NODES = ("n1", "n2", "n3")
IN_FLIGHT = 64
ROUNDS = 14
"""Transfers per caller. With the warm-up, they must not exceed the account's 1,000 cents."""

calls = itertools.count()


def start_counting() -> None:
    def count(frame: object, event: str, argument: object) -> None:
        next(calls)  # a trace function that returns None receives only calls

    threading.settrace(count)
    sys.settrace(count)


def run_counted(module: str) -> None:
    """Run ``module`` as the main program, until the input is closed."""

    def answer() -> None:
        while os.read(0, 1):
            print("calls", next(calls), flush=True)
        signal.raise_signal(signal.SIGKILL)

    threading.Thread(target=answer, daemon=True).start()
    sys.path.insert(0, str(Path.cwd()))
    start_counting()
    runpy.run_module(module, run_name="__main__")


def read_line(process: subprocess.Popen[str], word: str) -> str:
    """Return the next line of output that contains ``word``."""
    assert process.stdout is not None
    skipped = []
    for line in process.stdout:
        if re.search(rf"\b{word}\b", line):
            return str(line)
        skipped.append(line)
    sys.exit(f"{process.args!r} has exited:\n{''.join(skipped)}")


def read_count(process: subprocess.Popen[str]) -> int:
    print(file=process.stdin, flush=True)
    return int(read_line(process, "calls").split()[-1])


def write_files(directory: Path) -> None:
    """Write the README's account.py, and a cluster.yaml with free ports."""
    readme = (SCRIPT.parents[1] / "README.md").read_text(encoding="utf-8")
    (directory / "account.py").write_text(readme.partition("# account.py\n")[2].partition("```")[0])
    with ExitStack() as sockets:

        def free_address() -> str:
            host, port = sockets.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()
            return f"{host}:{port}"

        nodes = [{"name": name, "peer": free_address(), "client": free_address()} for name in NODES]
    (directory / "cluster.yaml").write_text(json.dumps({"cluster": "count", "data_dir": "data", "nodes": nodes}))


async def measure(groups: dict[str, list[subprocess.Popen[str]]]) -> dict[str, float]:
    """Return the calls per transfer in this process, and in each group of processes."""

    async def send(rounds: int) -> None:
        for _ in range(rounds):
            outcome = await client.submit({"alice": -1, "bob": 1}, attempts=5, wait="completed", timeout=60)
            assert outcome, outcome

    def read_counts() -> dict[str, int]:
        return {"client": next(calls)} | {name: sum(map(read_count, group)) for name, group in groups.items()}

    async with raftcoord.AsyncClient.from_env() as client:
        await asyncio.gather(*(send(1) for _ in range(IN_FLIGHT)))
        start_counting()
        before = read_counts()
        await asyncio.gather(*(send(ROUNDS) for _ in range(IN_FLIGHT)))
        return {name: (count - before[name]) / (IN_FLIGHT * ROUNDS) for name, count in read_counts().items()}


def main() -> None:
    def start(*commands: list[str]) -> list[subprocess.Popen[str]]:
        group = []
        for command in commands:
            process = subprocess.Popen(
                [sys.executable, SCRIPT, *command],
                cwd=directory,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
            group.append(stack.enter_context(process))
        for process in group:
            read_line(process, "ready")
        return group

    source = Path(raftcoord.__file__).resolve().parents[1]
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        for name in [name for name in os.environ if name.startswith("RAFTCOORD_")]:
            del os.environ[name]  # it could select another cluster
        os.environ.update(RAFTCOORD_CONFIG=f"{directory}/cluster.yaml", PYTHONPATH=str(source))
        write_files(Path(directory))
        nodes = start(*(["raftcoord.node", "cluster.yaml", name] for name in NODES))
        participants = start(["account", "alice"], ["account", "bob"])
        counts = asyncio.run(measure({"nodes": nodes, "participants": participants}))
    print(f"Python calls per transfer in {source}")
    for name, count in (counts | {"total": sum(counts.values())}).items():
        print(f"{name:<12} {count:6.0f}")


if __name__ == "__main__":
    if len(sys.argv) > 1:
        run_counted(sys.argv.pop(1))
    else:
        main()
