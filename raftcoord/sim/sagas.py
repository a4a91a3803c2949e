"""The former name of ``raftcoord.tools.sim.sagas``."""

from raftcoord.tools.sim.sagas import *  # noqa: F403
from raftcoord.tools.sim.sagas import __all__ as __all__
