"""The former name of ``raftcoord.tools.sim``."""

from raftcoord.tools.sim import *  # noqa: F403
from raftcoord.tools.sim import __all__ as __all__
