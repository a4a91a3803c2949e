"""Runs programs and commands with the code of a commit."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.paths import ROOT

_PROGRAMS = "tests.stored_data.programs"


class Commit:
    """The code of ``revision``, unpacked in the empty directory ``source``."""

    def __init__(self, revision: str, source: Path) -> None:
        self._source = source
        archive = subprocess.check_output(["git", "-C", ROOT, "archive", revision, "raftcoord", "cli"])
        subprocess.run(["tar", "-x", "-C", source], input=archive, check=True)
        package = source / "cli" / "raftcoord_cli"
        (package if package.exists() else package.parent).rename(source / "raftcoord_cli")
        self._extend_certificates()

    def _extend_certificates(self) -> None:
        """Make certificates and tokens valid for 100 years. No option allows that, so this edits the constants."""
        for file in (*self._source.glob("raftcoord/tls/*.py"), *self._source.glob("raftcoord_cli/certs.py")):
            file.write_text(re.sub(r"\b3650?\b", "36500", file.read_text()))

    def has(self, module: str) -> bool:
        """Return whether the commit has this module of ``raftcoord``, such as ``participants/redis``."""
        path = self._source / "raftcoord" / module
        return path.exists() or path.with_suffix(".py").exists()

    def run(self, directory: Path, program: str, *arguments: object) -> str:
        """Run a module of ``programs`` in ``directory``, and return its output."""
        # With -m, the module would be named __main__, and the data would contain that name.
        code = f"import sys; from {_PROGRAMS}.{program} import main; main(*sys.argv[1:])"
        return self._run_python(directory, code, *arguments)

    def command(self, directory: Path, line: str) -> None:
        """Run ``raftcoord LINE`` in ``directory``."""
        self._run_python(directory, "from raftcoord_cli.main import main; main()", *line.split())

    @contextmanager
    def running_node(self, directory: Path) -> Iterator[None]:
        """Run the node of the cluster.yaml in ``directory``."""
        try:
            self.command(directory, "up -d")
            yield
        finally:
            self.command(directory, "down")

    def _run_python(self, directory: Path, code: str, *arguments: object) -> str:
        command = [sys.executable, "-P", "-c", code, *map(str, arguments)]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(self._source), str(ROOT)])}
        return subprocess.check_output(command, cwd=directory, env=environment, text=True, timeout=300)
