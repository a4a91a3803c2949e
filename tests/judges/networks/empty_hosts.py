"""Hosts on which a test can run a page's commands as root. Each has its own network, users, /etc, /opt and /var.

substitutes.sh replaces scp, sudo, the package installation and systemd. A service runs with its unit's user, home,
hidden folders, environment and system call filter, and cannot write to /etc.
"""

import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from tests.deploy.files import UNITS
from tests.deploy.sandbox import PATH, SYSTEM_PATHS
from tests.judges.networks.machines import Machines
from tests.support.paths import ROOT

_CLONE = "root/raftcoord"


class EmptyHosts:
    """Only the host ``admin`` has raftcoord installed. Every host sees ``directory`` as /hosts."""

    def __init__(self, machines: Machines, directory: Path) -> None:
        self._machines = machines
        self.directory = directory
        directory.chmod(0o755)
        for host in machines.addresses:
            self._create(host)

    def _create(self, host: str) -> None:
        root = self.directory / host
        for path in (_CLONE, "etc/systemd/system", "etc/enabled", "links", "opt", "run", "var/lib", "var/log"):
            (root / path).mkdir(parents=True)
        names = "".join(f"{address} {name}\n" for name, address in self._machines.addresses.items())
        (root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{names}")
        (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\n")
        (root / "etc/group").write_text("root:x:0:\n")
        (root / "etc/login.defs").write_text("USERGROUPS_ENAB yes\n")
        shutil.copytree(UNITS, self.home(host) / "docs/deploy/systemd")
        self.check_out(host, ROOT)

    def check_out(self, host: str, source: Path) -> None:
        """Select the release that pip installs on the host."""
        (self.home(host) / ".release").write_text(f"{source}:{source / 'cli'}")

    def replace(self, host: str) -> None:
        """Destroy the host, and give its name and address to an empty one."""
        self._machines.destroy(host)
        shutil.rmtree(self.directory / host)
        self._create(host)
        self._machines.plug_in(host)

    def home(self, host: str) -> Path:
        """Return the directory in which the host's commands run."""
        return self.directory / host / _CLONE

    def _shell(self, host: str) -> list[str]:
        command = ["bwrap", "--bind", str(self.directory / host), "/", "--bind", str(self.directory), "/hosts"]
        command += ["--proc", "/proc", "--dev", "/dev", "--perms", "1777", "--tmpfs", "/tmp", "--chdir", f"/{_CLONE}"]
        for path in (*SYSTEM_PATHS, str(ROOT)):
            if path != "/etc/passwd":
                command += ["--dir", str(Path(path).parent), "--ro-bind-try", path, path]
        environment = {
            "PATH": PATH if host == "admin" else "/links:/usr/sbin:/usr/bin:/bin",
            "HOME": "/root",
            "PYTHONPATH": f"{ROOT}:{ROOT / 'cli'}",
            "COLUMNS": "200",
            "BASH_ENV": Path(__file__).with_name("substitutes.sh"),
            "TEST_BIN": Path(sys.executable).parent,
            "TEST_ROOT": ROOT,
        }
        return [*command, "env", "-i", *(f"{name}={value}" for name, value in environment.items()), "bash", "--norc"]

    def write_login(self, host: str) -> None:
        """Write the program ``on-HOST``, which starts bash on the host."""
        command = ["ip", "netns", "exec", self._machines.namespace(host), *self._shell(host)]
        login = self.directory / f"on-{host}"
        login.write_text(f'#!/bin/sh\nPATH={shlex.quote(PATH)}\nexec {shlex.join(command)} -ec "$*"\n')
        login.chmod(0o755)

    def start(self, host: str, script: str) -> subprocess.Popen[str]:
        """Start a script, whose output goes to a pipe."""
        return self._machines.run(host, [*self._shell(host), "-ec", f"exec 2>&1\n{script}"], subprocess.PIPE)

    def run(self, host: str, script: str) -> str:
        """Run a script, assert that it succeeds, and return its output."""
        process = self.start(host, script)
        output = process.communicate(timeout=180)[0]
        assert process.returncode == 0, f"{host}$ {script}\n{output}"
        return output
