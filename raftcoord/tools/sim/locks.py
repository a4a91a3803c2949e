"""Locks in the simulator: ``raftcoord sim run --seeds 0:500 --settings raftcoord.tools.sim.locks:settings``. See
lock_programs.py.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from raftcoord.tools.sim.faults import KINDS
from raftcoord.tools.sim.simulation import Settings

__all__ = ["settings"]

settings: Final = replace(
    Settings(), locks=4, clients=3, databases=0.0, kinds=tuple(kind for kind in KINDS if kind != "drift")
)
"""No clocks that differ by ten percent: with those a lease guarantees nothing, and a fencing token everything that it
guarantees elsewhere.
"""
