"""The former name of ``raftcoord.tools.sim.locks``."""

from raftcoord.tools.sim import locks as _moved
from raftcoord.tools.sim.locks import *  # noqa: F403
from raftcoord.tools.sim.locks import __all__ as __all__


def __getattr__(name: str) -> object:
    return getattr(_moved, name)
