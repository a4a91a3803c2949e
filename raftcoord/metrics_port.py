"""The former name of ``raftcoord.telemetry.metrics``."""

from raftcoord.telemetry import metrics as _moved
from raftcoord.telemetry.metrics import *  # noqa: F403
from raftcoord.telemetry.metrics import __all__ as __all__


def __getattr__(name: str) -> object:
    return getattr(_moved, name)
