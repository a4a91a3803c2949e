"""Hosts on which a test can run a page's commands as root. Each has its own network, users, /etc, /opt and /var.

Shell functions replace scp and the package installation. ``systemctl`` runs the installed unit's command with its user,
environment and system call filter. Timers are not started.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from tests.deploy.files import unit_settings
from tests.deploy.sandbox import PATH, SYSTEM_PATHS
from tests.networks.machines import Machines
from tests.support.paths import ROOT, quoted

_CLONE = "root/raftcoord"
_SUBSTITUTES = f"""
umask 022
scp() {{ local to=${{!#}}; to=${{to#root@}}; cp "${{@:1:$#-1}}" "/hosts/${{to%:*}}/root/${{to#*:}}"; }}
python3() {{
    mkdir -p "$3/bin"
    ln -s /bin/true "$3/bin/pip"
    for name in python raftcoord; do
        printf '#!/bin/sh\\nexec "%s" "$@"\\n' {quoted(Path(sys.executable).parent)}/$name > "$3/bin/$name"
        chmod +x "$3/bin/$name"
    done
}}
"""


class EmptyHosts:
    def __init__(self, machines: Machines, directory: Path) -> None:
        self._machines = machines
        self._directory = directory
        self._services: dict[tuple[str, str], subprocess.Popen[str]] = {}
        names = "".join(f"{address} {name}\n" for name, address in machines.addresses.items())
        for host in machines.addresses:
            root = directory / host
            for path in (_CLONE, "etc/systemd/system", "var/lib", "var/log"):
                (root / path).mkdir(parents=True)
            (root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{names}")
            (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\n")
            (root / "etc/group").write_text("root:x:0:\n")
            (root / "etc/login.defs").write_text("USERGROUPS_ENAB yes\n")
            shutil.copytree(ROOT / "docs/deploy/systemd", self.home(host) / "docs/deploy/systemd")

    def home(self, host: str) -> Path:
        """Return the directory in which the host's commands run."""
        return self._directory / host / _CLONE

    def start(self, host: str, script: str, log: str = "") -> subprocess.Popen[str]:
        """Start a script. Its output goes to the file ``log`` on the host, or else to a pipe."""
        command = ["bwrap", "--bind", str(self._directory / host), "/", "--bind", str(self._directory), "/hosts"]
        command += ["--proc", "/proc", "--dev", "/dev", "--perms", "1777", "--tmpfs", "/tmp", "--chdir", f"/{_CLONE}"]
        for path in (*SYSTEM_PATHS, str(ROOT)):
            if path != "/etc/passwd":
                command += ["--dir", str(Path(path).parent), "--ro-bind-try", path, path]
        redirection = f"exec >>{log} 2>&1" if log else "exec 2>&1"
        command += ["bash", "-ec", f"{redirection}\n{_SUBSTITUTES}\n{script}"]
        environment = {"PATH": PATH, "HOME": "/root", "PYTHONPATH": f"{ROOT}:{ROOT / 'cli'}", "COLUMNS": "200"}
        return self._machines.run(host, command, subprocess.PIPE, env=environment)

    def run(self, host: str, line: str) -> str:
        """Run a command, assert that it succeeds, and return its output."""
        if line.startswith("systemctl "):
            self._systemctl(host, *line.replace(" --now", "").split()[1:])
            return ""
        process = self.start(host, line)
        output = process.communicate(timeout=180)[0]
        assert process.returncode == 0, output
        return output

    def _systemctl(self, host: str, verb: str, *units: str) -> None:
        for unit in units:
            if unit.endswith(".timer"):
                self.run(host, f"test -f /etc/systemd/system/{unit}")
                continue
            if verb in ("disable", "restart"):
                os.kill(int((self._directory / host / f"var/{unit}.pid").read_text()), signal.SIGTERM)
                assert self._services.pop((host, unit)).wait(120) == 0
            if verb in ("enable", "restart"):
                self._services[host, unit] = self.start(host, self._script_for(host, unit), f"/var/log/{unit}")

    def _script_for(self, host: str, unit: str) -> str:
        path = "etc/systemd/system/" + re.sub("@.*", "@.service", unit)
        file = self._directory / host / path
        [user] = unit_settings(file, "User")
        [group] = unit_settings(file, "Group")
        [command] = unit_settings(file, "ExecStart")
        lines = [f"echo $$ > /var/{unit}.pid", "set -a", "HOME=/", "cd /", *unit_settings(file, "Environment")]
        lines += [f". {each}" for each in unit_settings(file, "EnvironmentFile")]
        lines += [f"install -d -m 0700 -o {user} /var/lib/{each}" for each in unit_settings(file, "StateDirectory")]
        lines += [f"cd {each}" for each in unit_settings(file, "WorkingDirectory")]
        confined = f"python {quoted(ROOT)}/tests/deploy/confined.py /{path} {command}"
        lines.append(f"exec setpriv --reuid={user} --regid={group} --clear-groups {confined}")
        return "\n".join(lines).replace("%i", unit.partition("@")[2])
