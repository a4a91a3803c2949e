"""The former name of ``raftcoord.tools.sim.simulation``."""

from raftcoord.tools.sim.simulation import *  # noqa: F403
from raftcoord.tools.sim.simulation import __all__ as __all__
