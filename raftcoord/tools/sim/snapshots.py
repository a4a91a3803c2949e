"""Snapshots over two databases: ``raftcoord sim run --seeds 0:500 --settings raftcoord.tools.sim.snapshots:settings``.

See workloads/programs.py. At the same time, programs and transactions take locks, as in locks.py.
"""

from dataclasses import replace
from typing import Final

from raftcoord.tools.sim import locks

__all__ = ["settings"]

settings: Final = replace(locks.settings, databases=1.0, readers=2)
