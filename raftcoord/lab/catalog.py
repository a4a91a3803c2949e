"""The former name of ``raftcoord.tools.lab.catalog``."""

from raftcoord.tools.lab import catalog as _moved
from raftcoord.tools.lab.catalog import *  # noqa: F403
from raftcoord.tools.lab.catalog import __all__ as __all__


def __getattr__(name: str) -> object:
    return getattr(_moved, name)
