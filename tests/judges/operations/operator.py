"""An operator who has not read the manual, and runs the commands that raftcoord's output recommends.

The operator knows only which hosts and disks are lost. Every recommended ``restore``, ``recover`` and ``certs init`` is
run, whatever condition the text attaches to it.
"""

import json
import re
import shutil
from pathlib import Path

from tests.judges.operations.hosts import HOSTS, Hosts

COMMAND = re.compile(
    r"raftcoord (node (?:start|add|remove|replace) n\d|node invite(?: n\d --renew)?|up -d|restore"
    r"|recover(?:` on the machine of n\d)?(?! --)"
    r"|certs (?:init(?: --new-authority)?|renew|(?:issue|revoke)(?: \w+:[a-z0-9]+)+))"
)
CHECKS = ("reachable", "leader", "members", "takes part", "certificate", "credentials", "revocations")
"""The checks of the doctor that depend neither on this machine's speed nor on a running application."""
ROUNDS = 6


class Operator:
    def __init__(self, hosts: Hosts) -> None:
        self.hosts = hosts
        self.admin = hosts.directory("host1")
        self.lost: list[str] = []
        """The hosts that need a new node."""
        self.has_majority = True
        self._done: set[str] = set()

    def repair(self, first: str, error: str = "") -> None:
        """Follow the advice on each host, beginning with the ``error`` on ``first``, until the cluster is healthy."""
        self.follow(self.hosts.directory(first), error)
        for _ in range(ROUNDS):
            complaints = []
            for host in sorted(HOSTS, key=lambda host: host != first):
                if (directory := self.hosts.directory(host)).exists():
                    self._done.clear()
                    complaints.append(self._complaints(directory))
                    self.follow(directory, complaints[-1])
            if not any(complaints) and self.hosts.is_whole():
                return
        raise AssertionError(f"the cluster is not healthy: {complaints}")

    def _complaints(self, directory: Path) -> str:
        status = self.hosts.call(directory, "status")
        rows = json.loads(self.hosts.call(directory, "doctor -o json").stdout).get("rows", ())
        found = [row for row in rows if row["check"] in CHECKS and row["verdict"] in ("warning", "error")]
        lines = [line for line in (status.stdout + status.stderr).splitlines() if "resolver" not in line]
        return "\n".join([*lines, *(f"{row['what']}: {row['fix']}" for row in found)]) if found or status.code else ""

    def follow(self, directory: Path, text: str) -> None:
        print(text)
        if "the files cluster.yaml*" in text and directory == self.admin and not (directory / "cluster.yaml").exists():
            self._copy_config(directory)
        had_majority = self.has_majority
        for command in COMMAND.findall(text):
            if self.has_majority != had_majority:  # the rest of the text is outdated
                return
            if command not in self._done or command == "node invite":
                self._done.add(command)
                print(f"{directory.relative_to(self.hosts.root)}$ raftcoord {command}")
                self._run(directory, command)

    def _run(self, directory: Path, command: str) -> None:
        hosts = self.hosts
        match command.split():
            case ["node", "start", name]:
                if name < "n4" and f"host{name[1]}" not in self.lost:
                    self._call(hosts.directory(f"host{name[1]}"), command)
            case ["node", "remove", name]:
                if f"host{name[1]}" in self.lost:
                    self._call(self.admin, f"{command} -y")
            case ["node", "invite"]:
                if self.lost:
                    host = self.lost.pop()
                    shutil.rmtree(hosts.root / host / "node", ignore_errors=True)
                    self._invite(host, command)
            case ["node", "invite", name, "--renew"]:
                self._invite(f"host{name[1]}", command)
            case ["node", "replace", _]:
                assert self.has_majority, "this advice cannot work"
                self._call(self.admin, f"{command} -y")
            case ["recover`", *_, name]:
                self._recover(hosts.directory(f"host{name[1]}"), "recover")
            case ["restore" | "recover" as verb]:
                self._recover(directory, verb)
            case ["certs", "init", "--new-authority"]:
                self._replace_authority(command)
            case ["up", "-d"] | ["certs", "init"]:
                self._call(directory, command)
            case _:
                self._call(self.admin, command)

    def _call(self, directory: Path, command: str) -> None:
        ended = self.hosts.call(directory, command)
        if "client.shop.pem" in ended.stdout:
            self.hosts.install_client(self.admin)
        for name in re.findall(r"issued \S+/node\.(n\d)\.pem", ended.stdout):
            if (target := self.hosts.directory(f"host{name[1]}")) != directory:
                shutil.copy(directory / f"certs/node.{name}.pem", target / "certs")
        self.follow(directory, ended.stdout + ended.stderr)

    def _invite(self, host: str, command: str) -> None:
        inviter = self.hosts.start("host1", f"raftcoord {command}", self.admin)
        self.follow(self.admin, self.hosts.join(host, inviter))

    def _recover(self, directory: Path, verb: str) -> None:
        command = f"{verb} {self.hosts.root / 'ledger' if verb == 'restore' else ''} --ahead 0 -y"
        if not self.has_majority:  # the advice says to stop all nodes first
            self.hosts.power_off(*HOSTS)
        ended = self.hosts.call(directory, command)
        if ended.code == 0 and not self.has_majority:
            self.has_majority = True
            self._done.clear()
            self.lost = [host for host in HOSTS if self.hosts.directory(host) != directory]
        self.follow(directory, ended.stdout + ended.stderr)

    def _replace_authority(self, command: str) -> None:
        if not (self.admin / "certs/authority.pem").exists():
            self.admin = self.hosts.root / "host1/admin"
            self.admin.mkdir()
            self._copy_config(self.admin)
            self._call(self.admin, command)
            self._call(self.admin, "certs issue client:shop")

    def _copy_config(self, directory: Path) -> None:
        for path in self.hosts.directory("host2").glob("cluster.yaml*"):
            shutil.copy(path, directory)
