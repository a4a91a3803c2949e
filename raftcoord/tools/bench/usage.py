"""Measures the CPU time, memory and disk usage of other processes.

CPU time is reported only if it is available for every process, because a partial sum would understate the cost. Reading
another process's CPU time requires Linux.
"""

import contextlib
import os
import time
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Final, Self

from raftcoord.errors import ConfigError
from raftcoord.processes.local_cluster import LocalCluster
from raftcoord.tools.database_servers import list_child_pids

LEADER, FOLLOWERS, NODES = "leader", "followers", "nodes"
CLIENTS, PARTICIPANTS, DATABASES = "clients", "participants", "databases"

_PROC: Final = Path("/proc")
_CPU_CLOCK: Final = 2
"""Linux's CPUCLOCK_SCHED, which clock_getcpuclockid(3) combines with a PID to form a process-wide clock ID."""

_READ_ATTEMPTS_MAX: Final = 10


class CpuMeter:
    """Measures the CPU time of processes, grouped by role.

    ``pids`` maps each role to its PIDs, with None for an unknown process. Roles in ``forking`` include child processes,
    such as PostgreSQL's per-connection backends.
    """

    def __init__(self, pids: Mapping[str, Collection[int | None]], forking: Collection[str] = ()) -> None:
        self._pids = {role: tuple(each) for role, each in pids.items() if each}
        self._forking = forking

    @classmethod
    def for_cluster(cls, cluster: LocalCluster, leader: str, participants: Collection[int | None] = ()) -> Self:
        """Create a meter for the leader, the followers, ``participants``, and this process as the client."""
        return cls.for_clusters([(cluster, leader)], participants)

    @classmethod
    def for_clusters(
        cls, clusters: Iterable[tuple[LocalCluster, str]], participants: Collection[int | None] = ()
    ) -> Self:
        """Create a meter for several clusters, given as (cluster, leader name) pairs."""
        leaders: list[int | None] = []
        followers: list[int | None] = []
        for cluster, leader in clusters:
            nodes = node_pids(cluster)
            leaders.append(nodes.pop(leader))
            followers += nodes.values()
        return cls({LEADER: leaders, FOLLOWERS: followers, CLIENTS: [os.getpid()], PARTICIPANTS: participants})

    def read(self) -> dict[str, float]:
        """Return the CPU seconds used so far by each role, or {} if any process cannot be measured."""
        try:
            return {role: sum(self._cpu_time_s(role, pid) for pid in pids) for role, pids in self._pids.items()}
        except OSError, LookupError:
            return {}

    def _cpu_time_s(self, role: str, pid: int | None) -> float:
        if pid is None:
            raise LookupError(role)
        return _process_tree_cpu_s(pid) if role in self._forking else _process_cpu_s(pid)


def cpu_time_between(before: Mapping[str, float], after: Mapping[str, float]) -> dict[str, float]:
    """Return the CPU seconds used by each role between two readings, or {} if either reading is empty."""
    return {role: after[role] - before[role] for role in after} if before and after else {}


def cpu_per_operation_us(used_s: Mapping[str, float], operations: int) -> dict[str, float]:
    """Return the CPU microseconds per operation for each role, or {} if there were no operations."""
    return {role: seconds * 1e6 / operations for role, seconds in used_s.items()} if operations else {}


def node_pids(cluster: LocalCluster) -> dict[str, int | None]:
    """Return the nodes' PIDs, keyed by node name.

    The PID is None if the node is not running locally or its PID file is unreadable.
    """
    pids: dict[str, int | None] = {}
    for node in cluster.config.nodes:
        pids[node.name] = None
        with contextlib.suppress(ConfigError):  # its pid file belongs to another user
            pids[node.name] = cluster.pid(node.name)
    return pids


def resident_bytes(pid: int | None) -> int | None:
    """Return a process's resident memory, or None if it is unavailable."""
    try:
        pages = (_PROC / str(pid) / "statm").read_text(encoding="ascii").split()[1]
    except OSError:
        return None
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


def peak_resident_bytes(pid: int | None) -> int | None:
    """Return a process's largest resident memory so far, or None if it is unavailable."""
    try:
        return int((_PROC / str(pid) / "status").read_bytes().partition(b"VmHWM:")[2].split()[0]) * 1024
    except OSError, IndexError:
        return None


def disk_bytes(directory: Path) -> int:
    """Return the disk space used by the files in ``directory``, tolerating concurrent deletions."""
    total = 0
    for path in directory.iterdir():
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512  # the unit of st_blocks on every file system
    return total


def _process_cpu_s(pid: int) -> float:
    """Return a process's CPU time. Raises OSError if it has exited or the platform is unsupported."""
    if not (_PROC / "self" / "stat").exists():
        raise ProcessLookupError(pid)
    return time.clock_gettime(~pid << 3 | _CPU_CLOCK)


def _process_tree_cpu_s(pid: int) -> float:
    """Return the CPU time of a process and its children, including children that have exited.

    When a child is reaped, the kernel adds its CPU time to the parent's totals. If that happens during a reading, the
    time could be missed or counted twice, so the reading is retried.
    """
    for _ in range(_READ_ATTEMPTS_MAX):
        ended_s = _reaped_children_cpu_s(pid)
        with contextlib.suppress(OSError):
            living_s = sum(map(_process_cpu_s, (pid, *list_child_pids(pid))))
            if _reaped_children_cpu_s(pid) == ended_s:
                return living_s + ended_s
    raise LookupError(pid)


def _reaped_children_cpu_s(pid: int) -> float:
    """Return the CPU time of reaped children (cutime + cstime in proc_pid_stat(5)), at 10 ms resolution."""
    fields = (_PROC / str(pid) / "stat").read_text(encoding="utf-8", errors="replace").rpartition(")")[2].split()
    return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")
