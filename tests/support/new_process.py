"""Runs a test's program in a new process, for tests that change or inspect the state of a whole process.

A program is a plain or asynchronous function at the top level of a module. It runs in an empty directory. Its arguments
and result are JSON values, and an exception becomes "raises NAME". Each database server among the arguments is replaced
by the URL of a new ``Bank``.
"""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, Final

from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import MariaDbBank, PostgreSqlBank
from tests.support.paths import ROOT, program_environment

_RUNNER: Final = """
import asyncio, inspect, json, pathlib, pkgutil, sys, traceback
import raftcoord

source, name, arguments = sys.argv[1:]
assert pathlib.Path(source, "raftcoord/__init__.py").samefile(raftcoord.__file__), raftcoord.__file__
program, output = pkgutil.resolve_name(name), pathlib.Path("result.json").absolute()
try:
    result = program(*json.loads(arguments))
    if inspect.iscoroutine(result):
        result = asyncio.run(result)
except Exception as error:
    traceback.print_exc()
    result = f"raises {type(error).__name__}"
output.write_text(json.dumps(result))
"""


class NewProcess:
    """The type of the fixture ``in_new_process``. Each program gets a subdirectory of ``directory``."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def __call__(self, program: Callable[..., Any], *arguments: Any, source: Path = ROOT) -> Any:
        """Return the result of ``program``. It imports raftcoord from ``source``."""
        directory = Path(mkdtemp(dir=self._directory))
        environment = program_environment()  # its PYTHONPATH may have the optional drivers
        environment["PYTHONPATH"] = os.pathsep.join([str(source), str(source / "cli"), environment["PYTHONPATH"]])
        with ExitStack() as stack:

            def create_bank(server: DatabaseServer) -> str:
                kind = PostgreSqlBank if server.url().startswith("postgresql") else MariaDbBank
                return stack.enter_context(closing(kind(server))).url

            name = f"{program.__module__}:{program.__name__}"
            given = json.dumps(arguments, default=create_bank)
            command = [sys.executable, "-P", "-c", _RUNNER, str(source), name, given]
            with subprocess.Popen(command, cwd=directory, env=environment, start_new_session=True) as process:
                try:
                    assert process.wait(180) == 0, f"{name} did not run"
                finally:
                    with suppress(ProcessLookupError):  # a failed program may leave its servers
                        os.killpg(process.pid, signal.SIGKILL)
        return json.loads((directory / "result.json").read_text())
