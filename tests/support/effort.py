"""How many examples hypothesis tries: two profiles, chosen by the environment variable RAFTCOORD_FUZZ.

suite     few examples, the same in each run, so that a test fails only after a change
nightly   120 times as many, from a new seed; a failure prints the line that repeats it (@reproduce_failure)

RAFTCOORD_FUZZ_TIMES makes a nightly run shorter: 3 times as many examples as in the suite with 1, and 120
times with 40.
"""

import os
from typing import Final

from hypothesis import HealthCheck, settings

PROFILE: Final = os.environ.get("RAFTCOORD_FUZZ") or "suite"
_TIMES: Final = {"suite": 1 / 3, "nightly": float(os.environ.get("RAFTCOORD_FUZZ_TIMES") or 40)}[PROFILE]
_SLOW: Final = [HealthCheck.too_slow, HealthCheck.data_too_large, HealthCheck.large_base_example]
_COMMON: Final = settings(deadline=None, database=None, suppress_health_check=_SLOW, max_examples=round(100 * _TIMES))

settings.register_profile("suite", _COMMON, derandomize=True)
settings.register_profile("nightly", _COMMON, print_blob=True)
settings.load_profile(PROFILE)


def examples(count: int) -> settings:
    """A third of ``count`` examples in the suite, and 40 times ``count`` in a nightly run. 100 is the default."""
    return settings(max_examples=round(count * _TIMES))
