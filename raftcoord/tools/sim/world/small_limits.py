"""Small limits, so that rare events happen within seconds: compaction, ledger copies, forgetting, full queues.

These are the product's own limits. The simulation passes its values to everything that it starts.
"""

import os
import random
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from raftcoord.limits import LOCK_WAITERS_MAX, ClockBounds, NodeBounds, ResolverBounds

_PROCESS_ID: Final = 4711
"""The process id of every simulated process. Nodes report it, and the real one would differ in each run."""


class _FakeDiskUsage(NamedTuple):
    """A constant ``shutil.disk_usage`` result, which keeps disk-full error messages deterministic."""

    free: int = 1 << 40


@dataclass(frozen=True)
class SmallLimits:
    """The randomised limits of one simulation.

    If ``retention_ms`` is None, no transaction is forgotten during the run. ``lock_waiters_max`` is a separate limit
    for each bank. ``rush_s`` is the length in seconds of a cycle of simulated CPU load. The nodes are fully busy during
    the first half of each cycle. If ``rush_s`` is 0, there is no CPU load.
    """

    retention_ms: int | None
    clocks: ClockBounds
    node: NodeBounds
    resolver: ResolverBounds
    lock_waiters_max: int
    rush_s: float

    def busy_s(self, now: float) -> float:
        """Return the simulated CPU time (s) that a node has used by the virtual time ``now``."""
        if not self.rush_s:
            return 0.0
        rushes, since_s = divmod(now, self.rush_s)
        return rushes * self.rush_s / 2 + min(since_s, self.rush_s / 2)


REAL_LIMITS: Final = SmallLimits(None, ClockBounds(), NodeBounds(), ResolverBounds(), LOCK_WAITERS_MAX, 0.0)
"""The product's default limits, for checks of progress. A retention of seconds would refuse slow transactions."""


def draw_small_limits(seed: int) -> SmallLimits:
    """Draw the limits for ``seed``. Reordering the draws changes the limits of every seed."""
    rng = random.Random(f"{seed}/knobs")
    forgets = rng.random() < 0.35
    greedy = rng.random() < 0.15  # truncate the log as soon as possible
    node = NodeBounds(
        wal_pages=rng.choice((8, 32, 256)),
        log_tail_entries=0 if greedy else rng.choice((3, 20, 60, 5000)),
        log_compact_slack=1 if greedy else rng.choice((2, 10, 30)),
        memory_decisions_max=rng.choice((8, 40, 100_000)),
        ask_ms=rng.choice((300, 3_000)),
        proposals_max=rng.choice((12, 65_536, 65_536)),
        prepares_open_max=rng.choice((3, 2_048)),
        retire_every_ms=700,
        retire_step_ms_max=7_000,
    )
    lock_waiters_max = rng.choice((1, 4_096))
    node = replace(
        node,
        acks_gathered_max=rng.choice((1, 5, 500)),
        acks_held_max=rng.choice((3, 100_000)),
        deliveries_pending_max=rng.choice((4, 10_000)),
        deliveries_in_flight_max=rng.choice((1, 256)),
        delivery_answer_ms=rng.choice((400, 5_000)),
        redrive_step=rng.choice((1, 500)),
        copy_chunk_bytes=rng.choice((1 << 10, 1 << 13, 1 << 19)),
        append_entries_max=rng.choice((1, 3, 1000)),
    )
    retention_ms = rng.choice((1_500, 4_000)) if forgets else None
    # In half of the seeds, the clocks agree closely, so that an operator can correct a horizon in the future.
    clocks = ClockBounds(future_ms_max=400, spread_ms_max=300) if rng.random() < 0.5 else ClockBounds()
    node = replace(node, appends_per_pass_max=rng.choice((1, 4)), ask_members_ms=rng.choice((300, 3_000)))
    node = replace(node, segment_bytes=rng.choice((1 << 11, 1 << 13, 1 << 16)))
    resolver = ResolverBounds(
        settle_ms=rng.choice((10, 250)),
        open_ms=rng.choice((700, 5_000)),
        aborted_ms=rng.choice((1_000, 10_000)),
        damage_ms=rng.choice((1_500, 10_000)),
        retry_ms_max=2_000,  # short enough for a simulated run
        forget_ms=rng.choice((1_500, 60_000)),
        retention_ms_min=1,
    )
    rush_s = rng.choice((0.0, 0.0, 0.5, 2.0))
    node = replace(node, load_ms=rng.choice((50, 1_000)), load_quiet=rng.choice((1, 10)))
    return SmallLimits(retention_ms, clocks, node, resolver, lock_waiters_max, rush_s)


@contextmanager
def patch_host_properties() -> Iterator[None]:
    """Patch the host's process id and free disk space with constants while the context is active."""
    with ExitStack() as stack:
        for where, name, value in (
            (os, "getpid", lambda: _PROCESS_ID),
            (shutil, "disk_usage", lambda path: _FakeDiskUsage()),
        ):
            stack.callback(setattr, where, name, getattr(where, name))
            setattr(where, name, value)
        yield
