"""Transaction blocks of living programs: ``raftcoord sim run --seeds 0:500 --settings
raftcoord.tools.sim.blocks:settings``.

Nodes, participants and databases are restarted or stall, and no fault hits a program. So the checks of
living_programs.py apply during the whole run.
"""

from __future__ import annotations

from typing import Final

from raftcoord.tools.sim.living_programs import HARMLESS
from raftcoord.tools.sim.simulation import Settings

__all__ = ["settings"]

settings: Final = Settings(databases=1.0, clients=1, kinds=HARMLESS)
