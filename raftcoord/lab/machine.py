"""The former name of ``raftcoord.tools.lab.machine``."""

from raftcoord.tools.lab import machine as _moved
from raftcoord.tools.lab.machine import *  # noqa: F403
from raftcoord.tools.lab.machine import __all__ as __all__


def __getattr__(name: str) -> object:
    return getattr(_moved, name)
