"""The former name of ``raftcoord.tools.sim.over_http``."""

from raftcoord.tools.sim import over_http as _moved
from raftcoord.tools.sim.over_http import *  # noqa: F403
from raftcoord.tools.sim.over_http import __all__ as __all__


def __getattr__(name: str) -> object:
    return getattr(_moved, name)
