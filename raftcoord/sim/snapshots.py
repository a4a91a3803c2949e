"""The former name of ``raftcoord.tools.sim.snapshots``."""

from raftcoord.tools.sim import snapshots as _moved
from raftcoord.tools.sim.snapshots import *  # noqa: F403
from raftcoord.tools.sim.snapshots import __all__ as __all__


def __getattr__(name: str) -> object:
    return getattr(_moved, name)
