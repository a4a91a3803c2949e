"""The CPU time, memory and disk space of processes, measured from outside.

CPU time is the sum of all processes that took part, or unknown: a sum without one of them would look like a better
result. Only Linux shows it for other processes.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Final, Self

from raftcoord.errors import ConfigError
from raftcoord.processes.local_cluster import LocalCluster
from raftcoord.tools.database_servers import children_of

LEADER, FOLLOWERS, NODES = "leader", "followers", "nodes"
CLIENTS, PARTICIPANTS, DATABASES = "clients", "participants", "databases"

_PROC: Final = Path("/proc")
_CPU_CLOCK: Final = 2
"""CPUCLOCK_SCHED of Linux: what clock_getcpuclockid(3) adds to a pid, for the time of all of its threads."""

_LOOKS_MAX: Final = 10


class CpuMeter:
    """The CPU time of processes, by role. ``pids``: of each role; None: an unknown process.

    ``forking``: roles whose processes have child processes that do the work, like PostgreSQL with one for
    each connection.
    """

    def __init__(self, pids: Mapping[str, Collection[int | None]], forking: Collection[str] = ()) -> None:
        self._pids = {role: tuple(each) for role, each in pids.items() if each}
        self._forking = forking

    @classmethod
    def of_cluster(cls, cluster: LocalCluster, leader: str, participants: Collection[int | None] = ()) -> Self:
        """For the leader, the followers, ``participants``, and this process as the client."""
        return cls.of_clusters([(cluster, leader)], participants)

    @classmethod
    def of_clusters(
        cls, clusters: Iterable[tuple[LocalCluster, str]], participants: Collection[int | None] = ()
    ) -> Self:
        """The same for several clusters, each with the name of its leader."""
        leaders: list[int | None] = []
        followers: list[int | None] = []
        for cluster, leader in clusters:
            nodes = node_pids(cluster)
            leaders.append(nodes.pop(leader))
            followers += nodes.values()
        return cls({LEADER: leaders, FOLLOWERS: followers, CLIENTS: [os.getpid()], PARTICIPANTS: participants})

    def read(self) -> dict[str, float]:
        """The CPU time of each role until now (s); {} if it is not known for every process."""
        try:
            return {role: sum(self._used_s(role, pid) for pid in pids) for role, pids in self._pids.items()}
        except (OSError, LookupError):
            return {}

    def _used_s(self, role: str, pid: int | None) -> float:
        if pid is None:
            raise LookupError(role)
        return _family_s(pid) if role in self._forking else _own_s(pid)


def used_between(before: Mapping[str, float], after: Mapping[str, float]) -> dict[str, float]:
    """The CPU time of each role between two readings (s); {} if one of them is not known."""
    return {role: after[role] - before[role] for role in after} if before and after else {}


def per_operation_us(used_s: Mapping[str, float], operations: int) -> dict[str, float]:
    """CPU time of an operation by role (microseconds); {} if there were none."""
    return {role: seconds * 1e6 / operations for role, seconds in used_s.items()} if operations else {}


def node_pids(cluster: LocalCluster) -> dict[str, int | None]:
    """The pid of each node that was started on this machine and runs; None for the others."""
    pids: dict[str, int | None] = {}
    for node in cluster.config.nodes:
        pids[node.name] = None
        with contextlib.suppress(ConfigError):  # its pid file belongs to another user
            pids[node.name] = cluster.pid(node.name)
    return pids


def resident_bytes(pid: int | None) -> int | None:
    """The memory of a process; None if it is not known."""
    try:
        pages = (_PROC / str(pid) / "statm").read_text(encoding="ascii").split()[1]
    except OSError:
        return None
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


def disk_bytes(directory: Path) -> int:
    """The disk space of the files in ``directory``. Some may be removed at the same time."""
    return sum(_sizes(directory.iterdir()))


def _sizes(paths: Iterable[Path]) -> Iterable[int]:
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            yield path.stat().st_blocks * 512  # the unit of st_blocks on every file system


def _own_s(pid: int) -> float:
    """The CPU time of the process ``pid`` with all its threads.

    OSError if it has ended, or if the system does not show it.
    """
    if not (_PROC / "self" / "stat").exists():
        raise ProcessLookupError(pid)
    return time.clock_gettime(~pid << 3 | _CPU_CLOCK)


def _family_s(pid: int) -> float:
    """The same with its child processes, including those that have ended.

    When a child ends, its time is added to the parent. If one ended between the readings, it would count twice or not
    at all, so they are repeated until none has.
    """
    for _ in range(_LOOKS_MAX):
        ended_s = _ended_children_s(pid)
        with contextlib.suppress(OSError):
            living_s = sum(map(_own_s, (pid, *children_of(pid))))
            if _ended_children_s(pid) == ended_s:
                return living_s + ended_s
    raise LookupError(pid)


def _ended_children_s(pid: int) -> float:
    """cutime and cstime of proc_pid_stat(5), which have a resolution of 10 ms."""
    fields = (_PROC / str(pid) / "stat").read_text(encoding="utf-8", errors="replace").rpartition(")")[2].split()
    return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")
