"""Starts the Python processes of tests by forking a server that has already imported raftcoord. Linux only.

Importing is most of what a short-lived node, resolver or command costs. This plugin intercepts ``subprocess.Popen``, so
it also covers the processes that raftcoord itself starts. The caller gets a real child process, with its own pid,
files, environment and exit code.

A process is not forked if its options, variables or module path could change what the server has imported. Nor is a
process of a test with the marker ``real_start``, or of a run with ``--real-starts``. Use ``real_start`` if a test
concerns imports, the hash seed, starting, signals, daemons or upgrades.
"""

import contextlib
import ctypes
import inspect
import itertools
import json
import os
import re
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import pytest

from tests.support.paths import ROOT

SERVER: Final = Path(__file__).with_name("fork_server_main.py")
_PYTHON: Final = sys.executable  # a test may replace it
_COMMAND: Final = str(Path(_PYTHON).with_name("raftcoord"))
_PR_SET_CHILD_SUBREAPER: Final = 36
_READ_AT_START: Final = ("PYTHON", "LANG", "LC_", "TZ", "LD_", "COVERAGE_")
"""The prefixes of environment variables that take effect only when a process starts."""
_IMPORTED: Final = ("raftcoord", "raftcoord_cli", "sitecustomize", "uvloop", "psycopg", "pymysql", "msgpack", "yaml")
_OTHER_TOOLS: Final = ("gunicorn", "gevent", "pip", "venv", "build", "mypy", "mkdocs", "pytest")
_NEEDS_NO_IMPORTS: Final = re.compile(r"sys\.(modules|meta_path|path)|gevent|pytest")
"""Finds programs that examine or change what is imported."""
_OWN_PATHS: Final = frozenset([*sys.path, str(ROOT)])
_UNSUPPORTED: Final = ("executable", "preexec_fn", "gid", "gids", "uid")

_execute_child: Final = subprocess.Popen._execute_child
_PARAMETERS: Final = inspect.signature(_execute_child)


def find_program(words: Sequence[str], directory: Path) -> dict[str, Any] | None:
    """Describe a Python command that can be forked, or return None."""
    if not words or words[0] not in (_PYTHON, _COMMAND):
        return None
    rest = list(words[words[0] == _PYTHON :])
    flags = list(itertools.takewhile({"-u", "-P"}.__contains__, rest))
    match rest[len(flags) :]:
        case ["-m", module, *arguments] if module.partition(".")[0] not in _OTHER_TOOLS:
            found, text = {"module": module, "argv": ["-m", *arguments], "path": str(directory)}, ""
        case ["-c", text, *arguments]:
            found = {"code": text, "argv": ["-c", *arguments], "path": ""}
        case [name, *arguments] if (script := directory / name).is_file():
            found = {"script": str(script), "argv": [name, *arguments], "path": str(script.resolve().parent)}
            text = script.read_text("utf-8", "replace")
        case _:
            return None
    return None if _NEEDS_NO_IMPORTS.search(text) else {**found, "flags": flags}


def _start_settings(environment: Mapping[str, str]) -> dict[str, str]:
    names = environment.keys() - {"PYTHONPATH"}
    return {name: environment[name] for name in names if name.startswith(_READ_AT_START)}


def _replaces_modules(directory: Path) -> bool:
    """Return whether a directory on the module path has its own version of something that the server has imported."""
    if str(directory) in _OWN_PATHS:
        return False
    return any((directory / f"{name}{end}").exists() for name in _IMPORTED for end in ("", ".py"))


def _read_status(field: str) -> str:
    return Path("/proc/thread-self/status").read_text().partition(f"\n{field}:")[2].split()[0]


class ForkServer:
    """The server of this process. It starts on first use, and exits when this process does."""

    def __init__(self) -> None:
        self.is_enabled = False  # until the first test, so that the workers of pytest-xdist are not forked
        self._pid = os.getpid()
        self._environment = dict(os.environ)
        self._lock = threading.Lock()
        self._channel: socket.socket | None = None

    def execute_child(self, process: subprocess.Popen[Any], *arguments: Any) -> None:
        """Replaces the method of ``Popen`` that creates the process."""
        given = _PARAMETERS.bind(process, *arguments).arguments
        if (request := self._make_request(given)) is None:
            _execute_child(process, *arguments)
            return
        streams = [given[name] for name in ("p2cread", "c2pwrite", "errwrite")]
        files = [*(own if file == -1 else file for own, file in enumerate(streams)), *given["pass_fds"]]
        process.pid, process._child_created = self._fork(request, files), True
        process._close_pipe_fds(*(given[pipe + end] for pipe in ("p2c", "c2p", "err") for end in ("read", "write")))

    def _make_request(self, given: Mapping[str, Any]) -> dict[str, Any] | None:
        if not self.is_enabled or os.getpid() != self._pid or given["shell"] or not given["close_fds"]:
            return None
        if not isinstance(given["args"], list | tuple) or any(given[name] is not None for name in _UNSUPPORTED):
            return None
        words = [os.fsdecode(each) for each in given["args"]]
        variables = os.environ if given["env"] is None else given["env"]
        environment = {os.fsdecode(name): os.fsdecode(value) for name, value in variables.items()}
        directory = Path(given["cwd"] or ".").absolute()
        if _start_settings(environment) != _start_settings(self._environment) or not directory.is_dir():
            return None
        if self._environment.get("PYTHONPATH") or not (program := find_program(words, directory)):
            return None
        paths = [program["path"], *environment.get("PYTHONPATH", "").split(os.pathsep)]
        if any(_replaces_modules(directory / each) for each in paths):
            return None
        return {
            "words": words,
            **program,
            "environment": environment,
            "directory": str(directory),
            "files": [0, 1, 2, *given["pass_fds"]],
            "umask": given["umask"] if given["umask"] >= 0 else int(_read_status("Umask"), 8),
            "ignored": [each for each in signal.Signals if signal.getsignal(each) is signal.SIG_IGN],
            "new_session": given["start_new_session"],
            "group": given["process_group"],
        }

    def _fork(self, request: Mapping[str, Any], files: Sequence[int]) -> int:
        with self._lock:
            channel = self._channel = self._channel or self._start()
            try:
                with _adopting_orphans():
                    socket.send_fds(channel, [json.dumps(request).encode()], files)
                    pid = channel.recv(32)
            except BaseException:  # such as Ctrl-C; the next request would get this one's response
                self.stop()
                raise
        assert pid, "the fork server has ended"
        return int(pid)

    def _start(self) -> socket.socket:
        near, far = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with far:
            # It ignores the signals of a terminal, and ends when the socket closes.
            self._process = subprocess.Popen(
                [_PYTHON, "-P", SERVER], stdin=far, stdout=subprocess.DEVNULL, cwd="/", env=self._environment
            )
        assert near.recv(32), "the fork server has not started"
        return near

    def stop(self) -> None:
        if self._channel is not None:
            self._channel.shutdown(socket.SHUT_RDWR)  # a test's forked child may still have this socket
            self._channel.close()
            self._channel = None
            self._process.wait()


@contextlib.contextmanager
def _adopting_orphans() -> Iterator[None]:
    """The server forks twice and ends the middle process, so that the new process becomes a child of this one.

    At other times, the daemons that a command leaves behind must go to init, which reaps them.
    """
    prctl = ctypes.CDLL(None).prctl
    prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


_SERVER_KEY: Final = pytest.StashKey[ForkServer]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--real-starts", action="store_true", help="Start every Python process instead of forking it.")


def pytest_sessionstart(session: pytest.Session) -> None:
    config = session.config
    if sys.platform == "linux" and not config.getoption("real_starts"):
        server = config.stash[_SERVER_KEY] = ForkServer()
        patch = pytest.MonkeyPatch()
        patch.setattr(subprocess.Popen, "_execute_child", lambda *arguments: server.execute_child(*arguments))
        config.add_cleanup(patch.undo)
        config.add_cleanup(server.stop)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if server := item.config.stash.get(_SERVER_KEY, None):
        server.is_enabled = not item.get_closest_marker("real_start")
