"""The former name of ``raftcoord.tools.sim.simulation``."""

from raftcoord.tools.sim import simulation as _moved
from raftcoord.tools.sim.simulation import *  # noqa: F403
from raftcoord.tools.sim.simulation import __all__ as __all__


def __getattr__(name: str) -> object:
    return getattr(_moved, name)
