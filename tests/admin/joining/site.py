"""A local node with one committed transaction, and the commands that let other nodes of this machine join it."""

import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

from click.testing import CliRunner

from raftcoord import COMMIT, Client, TxId
from raftcoord.config import Config
from raftcoord.processes.local_cluster import LocalCluster
from raftcoord.processes.ports import find_free_ports
from raftcoord_cli.main import main
from tests.support.paths import ROOT

Kill = tuple[str, int]
"""A function, and the number of the call before which the process is killed."""


def run(*arguments: str, ok: bool = True, **variables: str) -> str:
    result = CliRunner().invoke(main, list(arguments), env=variables, prog_name="raftcoord")
    assert (result.exit_code == 0) == ok, result.output
    return result.output


def token_of(inviter: subprocess.Popen[str]) -> str:
    """Return the token that the command prints, or "" if it exits without one."""
    assert inviter.stdout is not None
    return inviter.stdout.readline().removeprefix("raftcoord node join ").strip()


class Site:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.first = root / "first"
        self.txid = TxId.new()
        self.processes: list[subprocess.Popen[str]] = []
        free = map(str, find_free_ports(13))
        self.port = next(free)
        self._ports: dict[str, list[str]] = defaultdict(
            lambda: ["--peer-port", next(free), "--client-port", next(free)]
        )

    def invite(self, *more: str) -> list[str]:
        where = ["--address", "127.0.0.1", "--port", self.port, *self._ports["first"]]
        return ["node", "invite", *where, "-c", str(self.first), *more]

    def join(self, directory: str, *more: str) -> list[str]:
        return ["node", "join", "--directory", str(self.root / directory), *self._ports[directory], *more]

    def start(
        self, arguments: list[str], kill: Kill | None = None, stderr: IO[str] | None = None
    ) -> subprocess.Popen[str]:
        program = ["-c", "from raftcoord_cli.entry import main; main()"]
        if kill:
            program = ["-m", "tests.admin.joining.killed", *map(str, kill)]
        command = [sys.executable, *program, *arguments]
        self.processes.append(subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=stderr, text=True))
        return self.processes[-1]

    def audit_log(self) -> list[str]:
        with Client.from_config(self.first) as client:
            return [f"{row.what} by {row.who}" for row in reversed(client.admin.acts())]


@contextmanager
def running(root: Path) -> Iterator[Site]:
    site = Site(root)
    try:
        with Client.local(site.first) as client:
            assert client.decide(site.txid, COMMIT).committed
        yield site
    finally:
        for process in site.processes:
            with process:
                process.kill()
        for path in root.glob("*/cluster.yaml"):
            LocalCluster(Config.load(path)).stop_all()
