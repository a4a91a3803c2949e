"""Checks the clocks, the horizon and the retention period.

Clock skew counts only to the extent that request latency cannot explain it. The horizon is compared with the median of
the nodes' clocks, because a single clock may be wrong.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from raftcoord import limits
from raftcoord.admin.doctor.findings import CLUSTER, Row, Severity
from raftcoord.api.answers import NodeStatus

APART_MS: Final = 1_000
"""Clock skew above which the doctor warns, in milliseconds.

NTP keeps machines within tens of milliseconds.
"""

CHECK: Final = "clock"
_NTP: Final = (
    "synchronize that machine's clock with NTP: run timedatectl set-ntp true, or diagnose it with chronyc tracking"
)
HERE: Final = "this machine"
HORIZON: Final = "horizon"
RETENTION: Final = "retention"
_LOWER: Final = (
    "correct the clocks first (see each node's checks); then run: raftcoord horizon lower --as NAME. That command "
    "explains the consequences, and changes nothing until you confirm them. If the horizon was already lowered with "
    "--after (see raftcoord audit-log), wait instead"
)
_WAIT: Final = "wait until the clocks reach the horizon; it is too close to the current time to be lowered"


class ClockOffset(NamedTuple):
    """How far a node's clock is ahead of this machine's (ms; negative: behind), with its uncertainty ``error_ms``."""

    ahead_ms: float
    error_ms: float


def measured(asked_ms: float, told_ms: float, took_ms: float) -> ClockOffset:
    """Estimate the clock offset of a node that reported the time ``told_ms``.

    The request was sent at local time ``asked_ms`` and took ``took_ms``.
    """
    return ClockOffset(told_ms - (asked_ms + took_ms / 2), took_ms / 2)


def judge_clocks(clocks: Mapping[str, ClockOffset], retention_ms: int) -> list[Row]:
    """Compare each node's clock and this machine's clock with the nodes' median, and return a row for each."""
    if not clocks:
        return []
    middle = statistics.median_low(clocks.values())
    rows = [_node(name, clock, middle) for name, clock in clocks.items()]
    return [*rows, _here(-middle.ahead_ms, middle.error_ms, retention_ms)]


def _node(name: str, clock: ClockOffset, middle: ClockOffset) -> Row:
    subject, apart = f"node {name}", clock.ahead_ms - middle.ahead_ms
    certain = abs(apart) - clock.error_ms - middle.error_ms
    if certain <= APART_MS:
        what = (
            f"{_span(abs(clock.ahead_ms))} {_side(clock.ahead_ms)} this machine's clock, give or take "
            f"{_span(clock.error_ms)}"
        )
        return Row(subject, CHECK, Severity.OK, what)
    what = f"{_span(abs(apart))} {_side(apart)} the other nodes' clocks"
    if certain > limits.ClockBounds.spread_ms_max:
        what += (
            f"; a difference of more than {limits.ClockBounds.spread_ms_max // 1000} s blocks the deletion of old "
            "decisions"
        )
        return Row(subject, CHECK, Severity.ERROR, what, _NTP)
    return Row(subject, CHECK, Severity.WARNING, what, _NTP)


def _here(ahead_ms: float, error_ms: float, retention_ms: int) -> Row:
    certain = abs(ahead_ms) - error_ms
    what = f"{_span(abs(ahead_ms))} {_side(ahead_ms)} the nodes' clocks"
    if ahead_ms > 0 and certain > limits.ClockBounds.future_ms_max:
        return Row(
            HERE,
            CHECK,
            Severity.ERROR,
            f"{what}: the nodes refuse txids created on this machine, because their timestamps are in the future",
            _NTP,
        )
    if ahead_ms < 0 and certain > retention_ms:
        return Row(
            HERE,
            CHECK,
            Severity.ERROR,
            f"{what}: txids created on this machine are older than the nodes' retention period",
            _NTP,
        )
    verdict = Severity.WARNING if certain > APART_MS else Severity.OK
    return Row(HERE, CHECK, verdict, what, _NTP if verdict else "")


def _side(ahead_ms: float) -> str:
    return "ahead of" if ahead_ms > 0 else "behind"


def _span(ms: float) -> str:
    if ms < 1_000:
        return f"{ms:.0f} ms"
    return f"{ms / 1000:.1f} s" if ms < 120_000 else f"{ms / 60_000:.0f} min"


def judge_horizon(
    answering: Mapping[str, NodeStatus], clocks: Mapping[str, ClockOffset], now_ms: int, retention_ms: int
) -> list[Row]:
    """Check the horizon and the retention of the nodes in ``answering``.

    ``now_ms`` is this machine's clock, to which the offsets in ``clocks`` refer. ``retention_ms`` is the value in this
    machine's cluster.yaml.
    """
    told = {name: info["retention_ms"] for name, info in answering.items() if type(info.get("retention_ms")) is int}
    rows = list(_retentions(told, retention_ms))
    if clocks and answering:
        middle = statistics.median_low(clocks.values())
        time_ms = now_ms + middle.ahead_ms
        horizon_ms = max(info["horizon_ms"] for info in answering.values())
        rows.append(
            _horizon(horizon_ms - time_ms, middle.error_ms, min(told.values(), default=retention_ms), horizon_ms)
        )
    return rows


def _horizon(ahead_ms: float, error_ms: float, retention_ms: int, horizon_ms: int) -> Row:
    if not horizon_ms:
        return Row(CLUSTER, HORIZON, Severity.OK, "nothing has been deleted yet")
    if ahead_ms > error_ms:
        what = (
            f"the horizon is {_long_span(ahead_ms)} ahead of the nodes' clocks. Until the clocks reach it, the nodes "
            "refuse every new txid, and finished transactions are forgotten immediately. This is caused by wrong "
            "clocks on a majority of the nodes, or by an older release"
        )
        lowest_ms = limits.ClockBounds().used_ahead_ms_max
        return Row(CLUSTER, HORIZON, Severity.ERROR, what, _LOWER if ahead_ms - error_ms > lowest_ms else _WAIT)
    early_ms = ahead_ms + retention_ms - error_ms
    if early_ms > limits.ClockBounds.spread_ms_max:
        kept = _long_span(retention_ms)
        what = f"transactions that finished {_long_span(-ahead_ms)} ago are deleted, although the retention is {kept}"
        fix = "no action is needed; this is temporary. Either clocks were wrong, or the retention used to be shorter"
        return Row(CLUSTER, HORIZON, Severity.WARNING, what, fix)
    return Row(
        CLUSTER, HORIZON, Severity.OK, f"transactions that finished more than {_long_span(-ahead_ms)} ago are deleted"
    )


def _retentions(told: Mapping[str, int], here_ms: int) -> Iterator[Row]:
    for name, retention_ms in told.items():
        if retention_ms != here_ms:
            what = (
                f"the node's retention is {_long_span(retention_ms)}, but this cluster.yaml specifies "
                f"{_long_span(here_ms)}"
            )
            fix = "set the same retention_hours in every cluster.yaml and restart the nodes one at a time"
            yield Row(f"node {name}", RETENTION, Severity.WARNING, f"{what}; the leader's value is used", fix)


def _long_span(ms: float) -> str:
    hours = ms / 3_600_000
    return f"{hours:.1f} h" if hours >= 1 else _span(ms)
