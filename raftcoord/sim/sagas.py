"""The former name of ``raftcoord.tools.sim.sagas``."""

from raftcoord.tools.sim import sagas as _moved
from raftcoord.tools.sim.sagas import *  # noqa: F403
from raftcoord.tools.sim.sagas import __all__ as __all__


def __getattr__(name: str) -> object:
    return getattr(_moved, name)
