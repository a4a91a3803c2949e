"""Runs drills against a user's existing cluster.

The drill registers its own participants under unused names and removes them afterwards. It controls the user's nodes
only through the user's hook commands, and always restarts killed nodes and resumes paused ones. Existing accounts and
databases are never touched.
"""

import re
import shlex
import subprocess
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from raftcoord.client.synchronous import Client
from raftcoord.client.transport.leader import ANY
from raftcoord.config import Config
from raftcoord.errors import ConfigError, LocalProtocolError, RaftcoordError, Unavailable, did_you_mean
from raftcoord.limits import ROWS_MAX
from raftcoord.processes.local_process import wait_until
from raftcoord.processes.ports import is_listening
from raftcoord.tools.drills.faults.record import DrillFault, HookFailed
from raftcoord.tools.drills.options import DrillOptions
from raftcoord.types import TxId

KILL, START, STOP, PAUSE, RESUME = "kill", "start", "stop", "pause", "resume"
HOOKS: Final = {
    KILL: "end it at once, as kill -9 does, and keep it down until it is started",
    START: "start it again, on its own data",
    STOP: "end it with SIGTERM, and keep it down until it is started",
    PAUSE: "stop it with SIGSTOP",
    RESUME: "let it continue with SIGCONT",
}
"""The required effect of each hook command, keyed by action."""

_HOOK_TIMEOUT_S: Final = 60.0
_STATE_CHANGE_TIMEOUT_S: Final = 30.0
"""Timeout for a node to exit or start listening after a hook command returns."""

_FORGET_TIMEOUT_S: Final = 10.0
_RETRY_DELAY_S: Final = 0.05
_PLACEHOLDER_PATTERN: Final = re.compile(r"\{(\w*)\}")


def parse_hooks(given: Iterable[str]) -> dict[str, str]:
    """Parse ``--hook ACTION=COMMAND`` values into commands keyed by action. Raises ConfigError."""
    hooks: dict[str, str] = {}
    for text in given:
        action, _, command = text.partition("=")
        if action not in HOOKS or not command.strip():
            known = ", ".join(HOOKS)
            raise ConfigError(
                f"--hook {text!r}: write ACTION=COMMAND, such as 'kill=ssh {{host}} pkill -9 raftcoord'; the actions "
                f"are {known}{did_you_mean(action, HOOKS)}"
            )
        if action in hooks:
            raise ConfigError(f"--hook {action} is given twice; keep one of the two")
        if unknown := [name for name in _PLACEHOLDER_PATTERN.findall(command) if name not in ("node", "host")]:
            raise ConfigError(
                f"--hook {action}: {{{unknown[0]}}} is not a valid placeholder; use {{node}} and {{host}}"
            )
        _split_command(command, action)
        hooks[action] = command
    return hooks


def _split_command(command: str, action: str) -> list[str]:
    try:
        return shlex.split(command)
    except ValueError as error:
        raise ConfigError(f"--hook {action}: {command!r} is not a valid command: {error}") from None


def unsupported_reason(faults: Sequence[DrillFault], options: DrillOptions) -> str:
    """Return the reason why ``faults`` cannot run on the user's cluster, or "". Invalid hooks raise ConfigError."""
    hooks = parse_hooks(options.hooks)
    if not faults or any(fault.hooks is None for fault in faults):
        return "it needs the files, the links or the databases of a throwaway cluster"
    if missing := [action for action in _required_hooks(faults) if action not in hooks]:
        return f"pass the command to {missing[0]} a node, --hook '{missing[0]}=COMMAND'; it must {HOOKS[missing[0]]}"
    return ""


def _required_hooks(faults: Iterable[DrillFault]) -> list[str]:
    return list(dict.fromkeys(action for fault in faults for action in fault.hooks or ()))


def add_setup_and_cleanup(steps: Sequence[str], faults: Sequence[DrillFault], options: DrillOptions) -> list[str]:
    """Return the step descriptions, adding setup and cleanup steps if the drill uses an existing cluster."""
    if options.cluster is None:
        return list(steps)
    config, hooks = Config.load(options.cluster), parse_hooks(options.hooks)
    first = config.nodes[0].name
    commands = {
        action: shlex.join(_expand_command(config, hooks[action], action, first)) for action in _required_hooks(faults)
    }
    nodes = ", ".join(f"{node.name} at {node.client}" for node in config.nodes)
    return [
        f"join cluster {config.cluster} ({nodes}) with its own participants",
        *(f"to {action} {first}: {command}" for action, command in commands.items()),
        *steps,
        "at the end: start killed nodes, continue paused ones, and forget the drill's participants",
    ]


def _expand_command(config: Config, command: str, action: str, name: str) -> list[str]:
    host = config.node(name).client.host
    return [word.replace("{node}", name).replace("{host}", host) for word in _split_command(command, action)]


class UserNodes:
    """Controls a user's running nodes through hook commands.

    The class implements the LocalCluster methods that drills need. All methods block. ``names`` lists the drill's
    participants. Call ``restore`` after the participants have exited.
    """

    def __init__(self, config: Config, hooks: Mapping[str, str], names: Sequence[str]) -> None:
        self.config = config
        self._hooks = hooks
        self._names = names
        self._down: set[str] = set()
        self._paused: set[str] = set()

    @classmethod
    def from_options(cls, options: DrillOptions, names: Sequence[str]) -> UserNodes:
        """Check the cluster selected by ``options`` and return its nodes.

        Raises ConfigError if the cluster is unsuitable, and Unavailable if a node is down.
        """
        assert options.cluster is not None
        nodes = cls(Config.load(options.cluster.absolute()), parse_hooks(options.hooks), names)
        with Client.from_config(nodes.config, name="drill") as client:
            for name, response in client.admin.nodes().items():
                if isinstance(response, RaftcoordError):
                    raise Unavailable(f"node {name} does not respond ({response}); start all nodes before the drill")
            taken = {row.name for row in client.admin.participants()} & set(names)
        if taken:
            name = min(taken)
            raise ConfigError(
                f"this cluster has a participant {name}, but the drill needs that name. If an interrupted drill left "
                f"that participant behind, run: raftcoord participant forget {name} --as YOUR-NAME"
            )
        if clash := {node.name for node in nodes.config.nodes} & set(names):
            raise ConfigError(f"this cluster has a node {min(clash)}, and the drill needs that name for a participant")
        return nodes

    def start_all(self) -> list[str]:
        """Do nothing, because the nodes are already running."""
        return []

    def start_resolver(self) -> bool:
        """Do nothing, because the user runs the resolver."""
        return False

    def pid(self, name: str) -> int | None:
        """Return None if the drill has killed or stopped the node. Otherwise return 0, as the real PID is unknown."""
        return None if name in self._down else 0

    def kill(self, name: str) -> bool:
        return self._terminate_node(KILL, name)

    def stop(self, name: str) -> bool:
        return self._terminate_node(STOP, name)

    def _terminate_node(self, action: str, name: str) -> bool:
        if name in self._down:
            return False
        self._down.add(name)
        self._paused.discard(name)
        self._run_hook(action, name)
        if not wait_until(lambda: not self._is_listening(name), _STATE_CHANGE_TIMEOUT_S):
            raise HookFailed(
                f"the command to {action} {name} has returned, but {name} is still listening after "
                f"{_STATE_CHANGE_TIMEOUT_S:g} s"
            )
        return True

    def start(self, name: str, *, wait_ready: bool = True) -> None:
        """Run the start hook, and wait until the node is listening if ``wait_ready`` is set."""
        self._run_hook(START, name)
        if wait_ready and not wait_until(lambda: self._is_listening(name), _STATE_CHANGE_TIMEOUT_S):
            raise RaftcoordError(
                f"the command to start {name} has returned, but {name} is not listening after "
                f"{_STATE_CHANGE_TIMEOUT_S:g} s"
            )
        self._down.discard(name)

    def pause(self, name: str) -> bool:
        self._paused.add(name)
        self._run_hook(PAUSE, name)
        return True

    def resume(self, name: str) -> bool:
        self._run_hook(RESUME, name)
        self._paused.discard(name)
        return True

    def restore(self) -> None:
        """Restart or resume the nodes that the drill took down, and unregister the drill's participants.

        All of these steps are attempted. If any fail, one RaftcoordError lists the failures.
        """
        left = []
        for again, names in ((self.resume, list(self._paused)), (self._start_if_stopped, list(self._down))):
            for name in names:
                try:
                    again(name)
                except RaftcoordError as error:
                    left.append(str(error))
        try:
            left += _forget_participants(self.config, set(self._names))
        except RaftcoordError as error:
            left.append(f"the drill's participants are not forgotten: {error}")
        if left:
            raise RaftcoordError(f"the cluster was not restored to its state before the drill: {'; '.join(left)}")

    def _start_if_stopped(self, name: str) -> None:
        """Start the node unless it is already listening.

        The node may still be running if its kill or stop hook failed.
        """
        if not self._is_listening(name):
            self.start(name)

    def _run_hook(self, action: str, name: str) -> None:
        """Run the user's ``action`` hook for node ``name``. Raises HookFailed if it fails or times out.

        The hook runs in a new session, so that Ctrl-C does not interrupt a command that is repairing a node.
        """
        command = _expand_command(self.config, self._hooks[action], action, name)
        shown = shlex.join(command)
        try:
            done = subprocess.run(
                command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                timeout=_HOOK_TIMEOUT_S,
                start_new_session=True,
                check=False,
            )
        except OSError as error:
            raise HookFailed(f"the command to {action} {name} cannot be run ({error.strerror}): {shown}") from None
        except subprocess.TimeoutExpired:
            raise HookFailed(
                f"the command to {action} {name} has not ended within {_HOOK_TIMEOUT_S:g} s: {shown}"
            ) from None
        if done.returncode:
            response = done.stdout.decode(errors="replace").strip()[-300:] or "it said nothing"
            raise HookFailed(f"the command to {action} {name} exited with code {done.returncode}: {shown}: {response}")

    def _is_listening(self, name: str) -> bool:
        address = self.config.node(name).client
        return is_listening(address.host, address.port)


def _forget_participants(config: Config, names: set[str]) -> list[str]:
    """Unregister the drill's participants, and return an error message for each failure.

    An interrupted drill may leave transactions that still wait for these participants. This function marks the
    participants' branches as complete, so that the transactions can finish.
    """
    with Client.from_config(config, name="drill", prefer=ANY) as client:
        # Querying an unknown txid forces the node to catch up first. The client keeps using that node.
        client.status(TxId.new())
        bound = {row.name for row in client.admin.participants()} & names
        left = [f"{name}: {why}" for name in sorted(bound) if (why := _try_forget_participant(client, name))]
        while waiting := {
            row["txid"]: sorted(mine)
            for row in client.admin.transactions("open", limit=ROWS_MAX)
            if (mine := names.intersection(row["outstanding"]))
        }:
            for txid, branches in waiting.items():
                client.complete(txid, branches)
    return left


def _try_forget_participant(client: Client, name: str) -> str:
    """Unregister a participant that has just exited. Return "" on success, or the error message."""
    until = time.monotonic() + _FORGET_TIMEOUT_S
    while True:
        try:
            client.admin.forget_participant(name, "drill")
            return ""
        except (LocalProtocolError, Unavailable) as error:  # a node may not have detected the exit yet
            if time.monotonic() > until:
                return str(error)
            time.sleep(_RETRY_DELAY_S)
