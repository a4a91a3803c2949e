"""Machines for a test: network namespaces with their own addresses, connected by a switch.

They show what loopback cannot. A machine that is unplugged sends no FIN and no RST, so the others detect it only by a
timeout. A link can delay and lose packets. That is done by wirefilter in user space, because many kernels
have no netem.

This needs root, and the programs in PACKAGES.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, Self

import pytest

from tests.support.until import until

PACKAGES = {"ip": "iproute2", "vde_switch": "vde-switch", "wirefilter": "vde-wirefilter", "nft": "nftables"}
"""The Debian package of each program."""
WITH_HOSTS = ("unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"')
"""A command prefix that takes a file and a command, and runs the command with that file as /etc/hosts."""


def skip_without_machines(programs: Sequence[str] = ("ip", "vde_switch", "wirefilter")) -> None:
    """Skip the test, with a reason for the summary, if network namespaces are unavailable."""
    if reason := _unavailable_reason(programs):
        pytest.skip(f"NOT TESTED: nodes in network namespaces: {reason}")


def _unavailable_reason(programs: Sequence[str]) -> str:
    if os.name != "posix" or os.geteuid() != 0:
        return "only root makes network namespaces"
    missing = [PACKAGES[program] for program in programs if shutil.which(program) is None]
    if missing:
        return f"programs are missing (apt-get install {' '.join(missing)})"
    probe = f"rc{os.getpid()}-probe"
    if subprocess.run(["ip", "netns", "add", probe], capture_output=True, check=False).returncode:
        return "this system allows no network namespaces"
    _ip("netns", "delete", probe)
    return ""


class Machines:
    """A context manager that creates a network namespace per machine and kills their processes on exit."""

    def __init__(self, names: Sequence[str]) -> None:
        self.addresses = {name: f"10.71.0.{number}" for number, name in enumerate(names, 1)}
        self._switch = f"rc{os.getpid()}-switch"
        self._running: list[subprocess.Popen[str]] = []
        self._open = contextlib.ExitStack()

    def namespace(self, name: str) -> str:
        return f"rc{os.getpid()}-{name}"

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as made:
            self._add_namespace(made, self._switch)
            _ip("-n", self._switch, "link", "add", "switch", "type", "bridge")
            _ip("-n", self._switch, "link", "set", "switch", "up")
            for name, address in self.addresses.items():
                namespace = self.namespace(name)
                self._add_namespace(made, namespace)
                _ip("-n", self._switch, "link", "add", name, "type", "veth", "peer", "name", "eth0", "netns", namespace)
                _ip("-n", self._switch, "link", "set", name, "master", "switch", "up")
                _ip("-n", namespace, "address", "add", f"{address}/24", "dev", "eth0")
                for device in ("lo", "eth0"):
                    _ip("-n", namespace, "link", "set", device, "up")
            self._open = made.pop_all()
        return self

    def _add_namespace(self, made: contextlib.ExitStack, namespace: str) -> None:
        _ip("netns", "add", namespace)
        made.callback(_ip, "netns", "delete", namespace)

    def __exit__(self, *_: object) -> None:
        for process in self._running:
            process.kill()
        for process in self._running:
            process.wait()
            for pipe in (process.stdin, process.stdout):
                if pipe is not None:
                    pipe.close()
        self._open.close()

    def run(self, name: str, command: Sequence[str], output: IO[Any] | int, **more: Any) -> subprocess.Popen[str]:
        """Start ``command`` on the machine ``name``."""
        process = subprocess.Popen(
            ["ip", "netns", "exec", self.namespace(name), *command],
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=subprocess.STDOUT if output is not subprocess.PIPE else None,
            text=True,
            **more,
        )
        self._running.append(process)
        return process

    def call(self, name: str, *command: str) -> str:
        """Run ``command`` on the machine ``name``, and return its output."""
        return _ip("netns", "exec", self.namespace(name), *command)

    @contextlib.contextmanager
    def inside(self, name: str) -> Iterator[None]:
        """Put the sockets, threads and processes that this thread creates during the block on a machine."""
        with Path("/proc/thread-self/ns/net").open() as before, Path("/run/netns", self.namespace(name)).open() as to:
            _enter_namespace(to)
            try:
                yield
            finally:
                _enter_namespace(before)

    def expose_loopback(self, name: str) -> None:
        """Let the other machines reach the servers that listen on this machine's 127.0.0.1."""
        self.configure(name, {"conf/eth0/route_localnet": 1})
        chain = "type nat hook prerouting priority -100; dnat to 127.0.0.1;"
        self.call(name, "nft", f"table ip exposed {{ chain incoming {{ {chain} }}; }}")

    def configure(self, name: str, settings: Mapping[str, int]) -> None:
        """Change the machine's kernel settings below net.ipv4."""
        with self.inside(name):
            for setting, value in settings.items():
                Path("/proc/sys/net/ipv4", setting).write_text(str(value))

    def filter(self, *rules: str, sets: str = "") -> None:
        """Replace the switch's nftables rules for TCP. The sender of a dropped packet gets no error."""
        chain = "; ".join(["type filter hook forward priority 0", *(f"ip protocol tcp {rule}" for rule in rules)])
        table = f"table bridge faults {{ {sets} chain passing {{ {chain}; }}; }}"
        self.call("switch", "nft", f"add table bridge faults; delete table bridge faults; {table}")

    def connections(self, name: str) -> list[tuple[str, str]]:
        """Return the local and the remote end of the machine's established connections, as ADDRESS:PORT."""
        lines = self.call(name, "ss", "-Htn", "state", "established").splitlines()
        return [(local, remote) for _, _, local, remote in map(str.split, lines)]

    def unplug(self, name: str) -> None:
        """Take the machine's link down without notifying its peers."""
        _ip("-n", self._switch, "link", "set", name, "down")

    def destroy(self, name: str) -> None:
        """Unplug the machine and kill all its processes, including background processes."""
        self.unplug(name)
        while pids := _ip("netns", "pids", self.namespace(name)).split():
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)

    def plug_in(self, name: str) -> None:
        """Undo ``unplug``."""
        _ip("-n", self._switch, "link", "set", name, "up")

    def move(self, name: str, address: str) -> None:
        """Change the machine's IP address."""
        namespace = self.namespace(name)
        _ip("-n", namespace, "address", "flush", "dev", "eth0")
        _ip("-n", namespace, "address", "add", f"{address}/24", "dev", "eth0")
        self.addresses[name] = address

    @contextlib.contextmanager
    def slow_link(self, name: str, delay_ms: int, jitter_ms: int = 0, loss_percent: float = 0) -> Iterator[None]:
        """Delay and drop a machine's packets during the block. This can be used only once per machine.

        Packets travel machine - bridge - near tap - hub - wirefilter - far tap - switch, because wirefilter cannot open
        two taps. It also ignores fractions of a millisecond.
        """
        bridge, near, far = (f"{name}-{part}" for part in ("bridge", "near", "far"))
        inside = ("-n", self._switch)
        _ip(*inside, "link", "add", bridge, "up", "type", "bridge")
        for tap, master in ((near, bridge), (far, "switch")):
            _ip(*inside, "tuntap", "add", tap, "mode", "tap")
            _ip(*inside, "link", "set", tap, "master", master, "up")
        with tempfile.TemporaryDirectory() as directory:
            hub = Path(directory, "hub")
            self.run("switch", ["vde_switch", "--hub", "--tap", near, "--sock", str(hub)], subprocess.DEVNULL)
            until((hub / "ctl").exists, "the hub listens")
            faults = ["-d", f"{delay_ms}+{jitter_ms}", "-l", str(loss_percent)]
            self.run("switch", ["wirefilter", "-v", f"{hub}:tap://{far}", *faults], subprocess.DEVNULL)
            until(lambda: "state forwarding" in _ip(*inside, "-d", "link", "show", far), "wirefilter runs")
            _ip(*inside, "link", "set", name, "master", bridge)
            try:
                yield
            finally:
                _ip(*inside, "link", "set", name, "master", "switch")


def _enter_namespace(namespace: IO[str]) -> None:
    os.setns(namespace)


def _ip(*arguments: str) -> str:
    return subprocess.run(["ip", *arguments], check=True, capture_output=True, text=True).stdout
