"""The former name of ``raftcoord.tools.sim.over_http``."""

from raftcoord.tools.sim.over_http import *  # noqa: F403
from raftcoord.tools.sim.over_http import __all__ as __all__
