"""The former name of ``raftcoord.telemetry.metrics``."""

from raftcoord.telemetry.metrics import *  # noqa: F403
from raftcoord.telemetry.metrics import __all__ as __all__
