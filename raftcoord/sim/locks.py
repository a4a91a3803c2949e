"""The former name of ``raftcoord.tools.sim.locks``."""

from raftcoord.tools.sim.locks import *  # noqa: F403
from raftcoord.tools.sim.locks import __all__ as __all__
