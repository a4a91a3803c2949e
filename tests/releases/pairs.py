"""Runs one program on an earlier release and on this one.

Each change of behaviour has a pair of programs. One shows the earlier release's wrong result, and the nearest correct
one behaves the same on both releases. tests/README.md has an example.

A program is a plain or asynchronous function at the top level of a module, which imports only names that both releases
have. It runs in a new process and an empty directory. Its arguments and result are JSON values, and an exception
becomes "raises NAME". Each database server among the arguments is replaced by the URL of a new ``Bank``.

The results of a released commit cannot change. A pair for a release before LATEST therefore checks only this release's
result, unless RAFTCOORD_OLDER_PAIRS=1 is set, as in ``scripts/nightly previous``.
"""

from __future__ import annotations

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
from tests.releases.commits import LATEST
from tests.releases.sources import ROOT, unpack
from tests.support.paths import program_environment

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


class Pair:
    """Compares this release with the commit ``release``."""

    def __init__(self, release: str, directory: Path) -> None:
        self._release, self._directory = release, directory

    def changed(self, program: Callable[..., Any], *arguments: Any, before: Any, now: Any, as_in: str = "") -> None:
        """Check a corrected result. ``as_in`` is a still earlier release, which had the right one."""
        assert before != now
        self._check(program, arguments, {self._release: before, "": now, as_in: now})

    def same(self, program: Callable[..., Any], *arguments: Any, result: Any, as_in: str = "") -> None:
        """Check that both releases give ``result``, and so does the release ``as_in``."""
        self._check(program, arguments, dict.fromkeys((self._release, "", as_in), result))

    def run(self, program: Callable[..., Any], *arguments: Any, is_earlier: bool) -> Any:
        """Return the result on one release, for programs that pass data to the other."""
        return self._run(self._release if is_earlier else "", program, arguments)

    def _check(self, program: Callable[..., Any], arguments: tuple[Any, ...], expected: dict[str, Any]) -> None:
        if self._release != LATEST and os.environ.get("RAFTCOORD_OLDER_PAIRS") != "1":
            expected = {"": expected[""]}
        for release, result in sorted(expected.items()):  # this release first, because a missing commit skips the rest
            found = self._run(release, program, arguments)
            assert found == result, f"{program.__name__} gives {found!r} on {release or 'this release'}, not {result!r}"

    def _run(self, release: str, program: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        source = unpack(release, Path(mkdtemp(dir=self._directory)), "cli") if release else ROOT
        directory = Path(mkdtemp(dir=self._directory))
        environment = program_environment()  # its PYTHONPATH may have the optional drivers
        environment["PYTHONPATH"] = os.pathsep.join([str(source), str(source / "cli"), environment["PYTHONPATH"]])
        with ExitStack() as stack:

            def create_bank(server: DatabaseServer) -> str:
                kind = PostgreSqlBank if server.url().startswith("postgresql") else MariaDbBank
                return stack.enter_context(closing(kind(server))).url

            name, given = f"{program.__module__}:{program.__name__}", json.dumps(arguments, default=create_bank)
            command = [sys.executable, "-P", "-c", _RUNNER, str(source), name, given]
            with subprocess.Popen(command, cwd=directory, env=environment, start_new_session=True) as process:
                try:
                    assert process.wait(180) == 0, f"{name} did not run on {release or 'this release'}"
                finally:
                    with suppress(ProcessLookupError):  # a failed program may leave its servers
                        os.killpg(process.pid, signal.SIGKILL)
        return json.loads((directory / "result.json").read_text())
