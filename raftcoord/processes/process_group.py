"""Runs a user's command in its own process group, so that signals also reach the workers that it starts.

The command cannot be expected to watch the pipe of ``daemon.parent_pipe``. A shell outside the group does that for it,
and kills the group when this process ends, even after a kill -9 or while the group is paused.

Linux and macOS. The methods block; call them from a thread, not from an event loop.
"""

import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftcoord._internal.sanitize import sanitize
from raftcoord.errors import ConfigError
from raftcoord.processes import daemon
from raftcoord.processes.local_process import inspect_process, wait_until

_WATCHDOG_SCRIPT: Final = 'read _; kill -s KILL -- "-$0"'
_EXIT_TIMEOUT_S: Final = 2.0
"""How long to wait for killed workers to release their ports and locks."""

_OUTPUT_LINES_MAX: Final = 20
_OUTPUT_BYTES_MAX: Final = 16 << 10
_LINE_LENGTH_MAX: Final = 1_000


class ProcessGroup:
    """A command and its descendants, except those that leave its process group.

    Args:
        what: The command's label in error messages.
        directory: Its working directory.
        environment: All of its environment variables.
    """

    def __init__(
        self, what: str, command: Sequence[str], log_path: Path, directory: Path, environment: Mapping[str, str]
    ) -> None:
        self.what = what
        self.command = list(command)
        self.log_path = log_path
        self._directory = directory
        self._environment = environment
        self._child: subprocess.Popen[bytes] | None = None
        self._watchdog: subprocess.Popen[bytes] | None = None
        self._output_from = 0

    @property
    def pid(self) -> int | None:
        """The command's pid while it runs or is paused, else None."""
        child = self._child
        return None if child is None or self.describe_exit() else child.pid

    def start(self, pass_fds: Sequence[int] = ()) -> None:
        """Start the command, and append its output to the log. Raises ConfigError if it cannot be executed."""
        with self.log_path.open("ab") as log:
            self._output_from = log.tell()
            try:
                self._child = subprocess.Popen(
                    self.command,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    cwd=self._directory,
                    env=self._environment,
                    pass_fds=pass_fds,
                    start_new_session=True,
                )
            except OSError as error:
                raise ConfigError(
                    f"{self.what} did not start: {self.command[0]}: {error.strerror}. Use an absolute path, or a "
                    "program that is on PATH"
                ) from None
        self._watchdog = subprocess.Popen(
            ["/bin/sh", "-c", _WATCHDOG_SCRIPT, str(self._child.pid)],
            stdin=daemon.parent_pipe(),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

    def describe_exit(self) -> str:
        """Return how the command has ended, such as "exited with code 1". Return "" if it runs, or after ``kill``."""
        child = self._child
        if child is None:
            return ""
        try:
            # Only ``kill`` reaps the command. Until then, no other process can get the group's id.
            ended = os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:  # ``kill`` runs in another thread
            return ""
        if ended is None:
            return ""
        if ended.si_code == os.CLD_EXITED:
            return f"exited with code {ended.si_status}"
        return f"was ended by signal {ended.si_status}"

    def describe_output(self) -> str:
        """Return a sentence with the last lines of output since the latest start."""
        with self.log_path.open("rb") as log:
            log.seek(max(self._output_from, self.log_path.stat().st_size - _OUTPUT_BYTES_MAX))
            lines = log.read().decode(errors="replace").strip().splitlines()[-_OUTPUT_LINES_MAX:]
        if not lines:
            return "It has no output"
        return "\n    ".join(["Its output ends with:", *(sanitize(line, _LINE_LENGTH_MAX) for line in lines)])

    def kill(self) -> None:
        """Send SIGKILL to the whole group, and wait for it to exit."""
        child = self._child
        if child is None:
            return
        _signal_group(child.pid, signal.SIGKILL)
        self._child = None
        if self._watchdog is not None:
            self._watchdog.kill()
            self._watchdog.wait()
        child.wait()
        wait_until(lambda: not _has_live_member(child.pid), _EXIT_TIMEOUT_S)

    def pause(self) -> None:
        """Suspend the whole group with SIGSTOP."""
        if self._child is not None:
            _signal_group(self._child.pid, signal.SIGSTOP)

    def resume(self) -> None:
        """Resume the whole group with SIGCONT."""
        if self._child is not None:
            _signal_group(self._child.pid, signal.SIGCONT)


def _has_live_member(group: int) -> bool:
    """Return whether a process of the group has not exited. Zombies do not count, because init may reap them late."""
    if not _signal_group(group, 0):
        return False
    if not Path("/proc/self/stat").exists():
        return True
    for pid in (int(each.name) for each in Path("/proc").iterdir() if each.name.isdecimal()):
        with suppress(OSError):
            if os.getpgid(pid) == group and inspect_process(pid) is not None:
                return True
    return False


def _signal_group(group: int, number: int) -> bool:
    """Send a signal to a process group, and return whether the group exists."""
    with suppress(ProcessLookupError, PermissionError):  # macOS raises the latter for a group of zombies
        os.killpg(group, number)
        return True
    return False
