"""Checks the clocks, the horizon and the retention period.

Clock skew counts only to the extent that request latency cannot explain it. The horizon is compared with the median of
the nodes' clocks, because a single clock may be wrong.
"""

import statistics
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from raftcoord import limits
from raftcoord.admin.doctor.findings import CLUSTER, Row, Severity
from raftcoord.api.answers import NodeStatus
from raftcoord.api.reports.horizon import LAG_MS_MAX, compute_lag_ms

SKEW_WARNING_MS: Final = 1_000
"""Clock skew above which the doctor warns, in milliseconds.

NTP keeps machines within tens of milliseconds.
"""

CHECK: Final = "clock"
_NTP_ADVICE: Final = (
    "synchronize that machine's clock with NTP: run timedatectl set-ntp true, or diagnose it with chronyc tracking"
)
THIS_MACHINE: Final = "this machine"
HORIZON: Final = "horizon"
RETENTION: Final = "retention"
_LOWER_HORIZON_ADVICE: Final = (
    "correct the clocks first (see each node's checks); then run: raftcoord horizon lower --as NAME. That command "
    "explains the consequences, and changes nothing until you confirm them. If the horizon was already lowered with "
    "--after (see raftcoord audit-log), wait instead"
)
_WAIT_ADVICE: Final = "wait until the clocks reach the horizon; it is too close to the current time to be lowered"


class ClockOffset(NamedTuple):
    """The offset of a node's clock from this machine's clock, in milliseconds.

    ``ahead_ms`` is negative if the node is behind. ``error_ms`` is the measurement uncertainty.
    """

    ahead_ms: float
    error_ms: float


def estimate_offset(sent_ms: float, reported_ms: float, took_ms: float) -> ClockOffset:
    """Estimate the clock offset of a node that reported the time ``reported_ms``.

    The request was sent at local time ``sent_ms`` and took ``took_ms``.
    """
    return ClockOffset(reported_ms - (sent_ms + took_ms / 2), took_ms / 2)


def check_clocks(clocks: Mapping[str, ClockOffset], retention_ms: int) -> list[Row]:
    """Compare each node's clock and this machine's clock with the nodes' median, and return a row for each."""
    if not clocks:
        return []
    median = statistics.median_low(clocks.values())
    rows = [_check_node_clock(name, clock, median) for name, clock in clocks.items()]
    return [*rows, _check_local_clock(-median.ahead_ms, median.error_ms, retention_ms)]


def _check_node_clock(name: str, clock: ClockOffset, median: ClockOffset) -> Row:
    subject, apart = f"node {name}", clock.ahead_ms - median.ahead_ms
    certain = abs(apart) - clock.error_ms - median.error_ms
    if certain <= SKEW_WARNING_MS:
        what = (
            f"{_format_duration(abs(clock.ahead_ms))} {_format_direction(clock.ahead_ms)} this machine's clock, give "
            f"or take {_format_duration(clock.error_ms)}"
        )
        return Row(subject, CHECK, Severity.OK, what)
    what = f"{_format_duration(abs(apart))} {_format_direction(apart)} the other nodes' clocks"
    if certain > limits.ClockBounds.spread_ms_max:
        what += (
            f"; a difference of more than {limits.ClockBounds.spread_ms_max // 1000} s blocks the deletion of old "
            "decisions"
        )
        return Row(subject, CHECK, Severity.ERROR, what, _NTP_ADVICE)
    return Row(subject, CHECK, Severity.WARNING, what, _NTP_ADVICE)


def _check_local_clock(ahead_ms: float, error_ms: float, retention_ms: int) -> Row:
    certain = abs(ahead_ms) - error_ms
    what = f"{_format_duration(abs(ahead_ms))} {_format_direction(ahead_ms)} the nodes' clocks"
    if ahead_ms > 0 and certain > limits.ClockBounds.future_ms_max:
        return Row(
            THIS_MACHINE,
            CHECK,
            Severity.ERROR,
            f"{what}: the nodes refuse txids created on this machine, because their timestamps are in the future",
            _NTP_ADVICE,
        )
    if ahead_ms < 0 and certain > retention_ms:
        return Row(
            THIS_MACHINE,
            CHECK,
            Severity.ERROR,
            f"{what}: txids created on this machine are older than the nodes' retention period",
            _NTP_ADVICE,
        )
    verdict = Severity.WARNING if certain > SKEW_WARNING_MS else Severity.OK
    return Row(THIS_MACHINE, CHECK, verdict, what, _NTP_ADVICE if verdict else "")


def _format_direction(ahead_ms: float) -> str:
    return "ahead of" if ahead_ms > 0 else "behind"


def _format_duration(ms: float) -> str:
    if ms < 1_000:
        return f"{ms:.0f} ms"
    return f"{ms / 1000:.1f} s" if ms < 120_000 else f"{ms / 60_000:.0f} min"


def check_horizon(
    answering: Mapping[str, NodeStatus], clocks: Mapping[str, ClockOffset], now_ms: int, retention_ms: int
) -> list[Row]:
    """Check the horizon and the retention of the nodes in ``answering``.

    ``now_ms`` is this machine's clock, to which the offsets in ``clocks`` refer. ``retention_ms`` is the value in this
    machine's cluster.yaml.
    """
    retentions = {name: info["retention_ms"] for name, info in answering.items()}
    rows = list(_check_retention(retentions, retention_ms))
    if clocks and answering:
        median = statistics.median_low(clocks.values())
        time_ms = now_ms + median.ahead_ms
        latest = max(answering.values(), key=lambda info: info["horizon_ms"])
        horizon_ms = latest["horizon_ms"]
        row = _check_horizon_offset(horizon_ms - time_ms, median.error_ms, min(retentions.values()), horizon_ms)
        rows.append(row if row.verdict else _check_held_horizon(latest, time_ms) or row)
    return rows


def _check_held_horizon(status: NodeStatus, time_ms: float) -> Row | None:
    if saga := status.get("horizon_saga"):
        what = f"saga {saga} is not undone, so no later transaction is deleted, and the ledger grows"
        fix = (
            f"run raftcoord txn why {saga}, and correct the cause of the undo's failure. To stop waiting for that "
            f"step, run: raftcoord txn close STEP {saga} --as NAME --why REASON"
        )
        return Row(CLUSTER, HORIZON, Severity.WARNING, what, fix)
    if (lag_ms := compute_lag_ms(status, time_ms)) > LAG_MS_MAX:
        what = f"the deletion of old transactions is {_format_long_duration(lag_ms)} overdue"
        fix = (
            "correct any clock that the other checks report, because that stops the deletion. Otherwise no action is "
            "needed: after a downtime, a recovery or a stuck saga, the horizon catches up by nine minutes each minute"
        )
        return Row(CLUSTER, HORIZON, Severity.WARNING, what, fix)
    return None


def _check_horizon_offset(ahead_ms: float, error_ms: float, retention_ms: int, horizon_ms: int) -> Row:
    if not horizon_ms:
        return Row(CLUSTER, HORIZON, Severity.OK, "nothing has been deleted yet")
    if ahead_ms > error_ms:
        what = (
            f"the horizon is {_format_long_duration(ahead_ms)} ahead of the nodes' clocks. Until the clocks reach it, "
            "the nodes refuse every new txid, and finished transactions are forgotten immediately. This is caused by "
            "wrong clocks on a majority of the nodes, or by an older release"
        )
        lowest_ms = limits.ClockBounds().used_ahead_ms_max
        return Row(
            CLUSTER,
            HORIZON,
            Severity.ERROR,
            what,
            _LOWER_HORIZON_ADVICE if ahead_ms - error_ms > lowest_ms else _WAIT_ADVICE,
        )
    early_ms = ahead_ms + retention_ms - error_ms
    if early_ms > limits.ClockBounds.spread_ms_max:
        kept = _format_long_duration(retention_ms)
        what = (
            f"finished transactions that were created {_format_long_duration(-ahead_ms)} ago are deleted, although "
            f"the retention is {kept}"
        )
        fix = "no action is needed; this is temporary. Either clocks were wrong, or the retention used to be shorter"
        return Row(CLUSTER, HORIZON, Severity.WARNING, what, fix)
    return Row(
        CLUSTER,
        HORIZON,
        Severity.OK,
        f"finished transactions that were created more than {_format_long_duration(-ahead_ms)} ago are deleted",
    )


def _check_retention(retentions: Mapping[str, int], here_ms: int) -> Iterator[Row]:
    for name, retention_ms in retentions.items():
        if retention_ms != here_ms:
            what = (
                f"the node's retention is {_format_long_duration(retention_ms)}, but this cluster.yaml specifies "
                f"{_format_long_duration(here_ms)}"
            )
            fix = "set the same retention_hours in every cluster.yaml and restart the nodes one at a time"
            yield Row(f"node {name}", RETENTION, Severity.WARNING, f"{what}; the leader's value is used", fix)


def _format_long_duration(ms: float) -> str:
    hours = ms / 3_600_000
    return f"{hours:.1f} h" if hours >= 1 else _format_duration(ms)
