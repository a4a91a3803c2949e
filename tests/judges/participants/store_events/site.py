"""A new cluster of real nodes, and the processes of its participants."""

import subprocess
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp

from raftcoord import Client
from raftcoord.api.answers import DamageRow
from raftcoord.api.reports.problems import Problem, find_problems
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from tests.support.paths import program_environment


class Site:
    """The nodes and a client. ``stack`` stops them."""

    def __init__(self, stack: ExitStack, nodes: int = 1) -> None:
        self.directory = Path(stack.enter_context(TemporaryDirectory()))
        self.config = write_local_config(self.directory, nodes=nodes)
        self.cluster = LocalCluster(self.config, throwaway=True)
        for node in self.config.nodes:
            stack.callback(self.cluster.kill, node.name)
        self.cluster.start_all()
        self.client = stack.enter_context(Client.from_config(self.config))
        self.client.cluster_id(timeout=30)

    def list_problems(self, name: str) -> list[Problem]:
        """Return the problems that ``raftcoord status`` shows for participant ``name``."""
        return [each for each in find_problems(self.client.admin.nodes(timeout=10)) if name in each.branches]

    def list_damage(self, name: str) -> list[DamageRow]:
        """Return the participant's damage that is not acknowledged."""
        shown = self.client.admin.damages(limit=500).shown
        return [each for each in shown if each.branch == name and not each.acknowledged_by]


class Instance:
    """A participant's process."""

    def __init__(self, site: Site, command: Sequence[str]) -> None:
        self._command = command
        self._site = site
        self._log = Path(mkdtemp(dir=site.directory), "log")
        self.start()

    def start(self) -> None:
        variables = program_environment() | {"RAFTCOORD_CONFIG": str(self._site.config.path)}
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                self._command, cwd=self._site.directory, env=variables, stdout=log, stderr=log
            )

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    @property
    def has_exited(self) -> bool:
        return self._process.poll() is not None

    def read_log(self) -> str:
        return self._log.read_text(errors="replace")
