"""Runs real processes with the user, mounts and environment of a container or a systemd service. Needs root.

Each process has its own mount and PID namespaces, and a read-only root. This Python environment replaces the image.
Each host name gets its own loopback address, which also replaces 0.0.0.0.
"""

import os
import re
import secrets
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import pytest
import yaml

from tests.support.paths import ROOT
from tests.support.until import until

PATH: Final = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
SYSTEM_PATHS: Final = (
    "/usr",
    "/bin",
    "/lib",
    "/lib64",
    "/etc/alternatives",
    "/etc/passwd",
    sys.base_prefix,
    sys.prefix,
)


def skip_without(*programs: str) -> None:
    if missing := [each for each in programs if shutil.which(each) is None]:
        pytest.skip(f"NOT TESTED: deployments that need {', '.join(missing)}; see scripts/servers")


def output_of(command: Sequence[str | Path], directory: Path | None = None, **environment: str) -> str:
    """Run a command, assert that it succeeds, and return its stdout."""
    variables = {**os.environ, "PATH": PATH, **environment}
    done = subprocess.run(
        command, cwd=directory, env=variables, capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def _child_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/task/{pid}/children").read_text())


class Mount(NamedTuple):
    source: Path
    target: str
    is_read_only: bool = True


class Sandbox(NamedTuple):
    """A sandboxed process. ``as_user`` is the command prefix that sets its user and environment."""

    process: subprocess.Popen[bytes]
    as_user: list[str]
    log: Path
    address: str

    @property
    def pid(self) -> int:
        """The host PID of the namespace's init process. Raises OSError or ValueError if it is not running."""
        return _child_of(_child_of(self.process.pid))

    @property
    def enter(self) -> list[str]:
        """The prefix that runs a command in the sandbox."""
        return ["nsenter", f"--target={self.pid}", "--mount", "--pid", "--root", "--wd", *self.as_user]

    def run(self, *command: str) -> str:
        return output_of([*self.enter, *command])

    def exit_code_of(self, *command: str) -> int:
        return subprocess.run([*self.enter, *command], timeout=120, check=False).returncode

    def wait_until_ready(self) -> None:
        until(
            lambda: re.search(" ready: |Booting worker", self.log.read_text()) or self.process.poll() is not None,
            self.log.stem,
        )
        assert self.process.poll() is None, self.log.read_text()

    def stop(self, grace_s: float = 30.0) -> int:
        """Send SIGTERM, and SIGKILL after ``grace_s``. Returns the exit code."""
        if self.process.poll() is None:
            with suppress(OSError, ValueError, subprocess.TimeoutExpired):
                os.kill(self.pid, signal.SIGTERM)
                self.process.wait(grace_s)
            self.process.kill()
        return self.process.wait()


class Site:
    """The hosts and processes of one deployment. Closing ``stack`` ends the processes."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory, self.stack = directory, stack
        self._network = f"127.{1 + secrets.randbelow(250)}.{secrets.randbelow(250)}"
        self._addresses = {"localhost": "127.0.0.1"}
        self._hosts = directory / "hosts"
        self._hosts.write_text("127.0.0.1 localhost\n")
        self._started = 0

    def address(self, host: str) -> str:
        """Return the loopback address for ``host``, and make the name resolvable in every sandbox."""
        if host not in self._addresses:
            self._addresses[host] = f"{self._network}.{len(self._addresses)}"
            with self._hosts.open("a") as file:
                file.write(f"{self._addresses[host]} {host}\n")
        return self._addresses[host]

    def copy(self, deployment: Path) -> Path:
        """Copy a directory of docs/deploy, and make its nodes listen on loopback addresses."""
        copy = self.directory / deployment.name
        shutil.copytree(deployment, copy, ignore=shutil.ignore_patterns("certs", "*.env"))
        config = yaml.safe_load((copy / "cluster.yaml").read_text())
        for node in config["nodes"]:
            assert node["listen"] == "0.0.0.0"
            node["listen"] = self.address(node["peer"].partition(":")[0])
        (copy / "cluster.yaml").write_text(yaml.safe_dump(config))
        return copy

    def volume(self, name: str, owner: int = 0) -> Path:
        path = self.directory / "volumes" / name
        path.mkdir(parents=True, exist_ok=True)
        os.chown(path, owner, owner)
        return path

    def start(
        self,
        host: str,
        command: Sequence[str],
        user: int,
        environment: Mapping[str, str],
        mounts: Sequence[Mount],
        directory: str = "/",
    ) -> Sandbox:
        options = ["--unshare-pid", "--as-pid-1", "--die-with-parent", "--proc", "/proc", "--dev", "/dev"]
        options += ["--perms", "1777", "--tmpfs", "/tmp"]
        system = [Mount(Path(each), each) for each in (*SYSTEM_PATHS, str(ROOT)) if Path(each).exists()]
        for source, target, is_read_only in (*system, Mount(self._hosts, "/etc/hosts"), *mounts):
            options += ["--dir", str(Path(target).parent)]  # by default only root could enter it
            options += ["--ro-bind" if is_read_only else "--bind", str(source), target]
        options += ["--remount-ro", "/", "--chdir", directory]
        variables = {"PYTHONPATH": f"{ROOT}:{ROOT / 'cli'}", **environment, "PATH": PATH}
        as_user = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups"]
        as_user += ["env", "-i", *(f"{name}={value}" for name, value in variables.items())]
        words = [word.replace("0.0.0.0", self.address(host)) for word in command]
        # bwrap cannot signal a process of another user. The end of an outer namespace kills it in any case.
        outer = ["unshare", "--pid", "--kill-child", "--mount-proc"]
        process, log = self.spawn(host, *outer, "bwrap", *options, *as_user, *words)
        return Sandbox(process, as_user, log, self.address(host))

    def spawn(self, name: str, *command: str) -> tuple[subprocess.Popen[bytes], Path]:
        """Start a process outside of a sandbox. Returns it and its log."""
        self._started += 1
        log = self.directory / f"{name}.{self._started}.log"
        with log.open("wb") as file:
            tied = ["setpriv", "--pdeathsig=KILL", *command]
            process = subprocess.Popen(tied, env={"PATH": PATH}, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process, log


@contextmanager
def open_site(directory: Path) -> Iterator[Site]:
    skip_without("bwrap", "nsenter", "setpriv", "unshare")
    probe = ["bwrap", "--ro-bind", "/", "/", "--unshare-pid", "--proc", "/proc", "true"]
    if os.getuid() or subprocess.run(probe, capture_output=True, check=False).returncode:
        pytest.skip("NOT TESTED: deployments, which need root and namespaces")
    with ExitStack() as stack:
        stack.callback(os.umask, os.umask(0o022))
        yield Site(directory, stack)
