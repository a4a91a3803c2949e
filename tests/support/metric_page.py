"""Generates docs/reference/metrics.md from the collectors' help texts and the alerting rules."""

import re
from collections.abc import Iterable, Mapping
from typing import Any, Final

from prometheus_client.core import Metric

_TEMPLATE: Final = """# Metrics and alerts

[Monitor](../operations/monitor.md#prometheus) explains how to set up Prometheus.

## Alerts

These are the rules in [alerts.yml](../monitoring/alerts.yml). An alert fires when its condition has lasted for the \
time in the column "after". A real alert has names and numbers instead of the words in capitals.

| alert | severity | after | what it means, and what to do | see |
| --- | --- | --- | --- | --- |
{alerts}

`RaftcoordParticipantFailing` does not count an ordinary `VoteNo`, such as for a sold-out item. It restarts its wait \
after two minutes without a failed request. If a participant gets less than about one request a minute, change the \
rule's `[2m]` to `[30m]`, and set `for: 35m`.

## Nodes

Each node also serves the standard `process_*` and `python_*` metrics.

{nodes}

A worker with `--metrics` serves the metrics about overdue work too. If it cannot read its database, \
`raftcoord_branch_problem` reports `not_checked`.

## Participants and the resolver

{branches}

To add a participant's metrics to your application's registry, import `BranchMetrics` from \
`raftcoord.telemetry.metrics`, and call `REGISTRY.register(BranchMetrics([worker.tally]))` with the participant's \
[`Worker`](api/custom-participants.md#worker).

## Certificates

With TLS, every metrics port serves these metrics, but `BranchMetrics` does not. A node serves them without labels.

{certificates}
"""

_PROCEDURES: Final = {
    "RaftcoordNoLeader": "[Quorum](../operations/troubleshoot.md#the-cluster-has-no-quorum)",
    "RaftcoordNodeDown": "[Nodes](../operations/troubleshoot.md#a-node-is-down)",
    "RaftcoordInDoubt": "[In doubt](../operations/troubleshoot.md#a-transaction-is-in-doubt)",
    "RaftcoordOpenTooLong": "[Open decisions](../operations/troubleshoot.md#a-decision-stays-open)",
    "RaftcoordHorizonHeld": "[Stuck undos](../guides/saga.md#an-undo-that-keeps-failing)",
    "RaftcoordDamage": "[Damage](../operations/troubleshoot.md#damage)",
    "RaftcoordLedgerCorrupt": "[A damaged ledger](../operations/repair.md#a-damaged-ledger)",
    "RaftcoordDiskFull": "[Disk](performance.md#disk-and-memory)",
    "RaftcoordQueueFull": "[Limits](configuration.md#limits)",
    "RaftcoordConnectionLimit": "[Configuration](configuration.md)",
    "RaftcoordElections": "[Configuration](configuration.md)",
    "RaftcoordClock": "[Clocks](../operations/troubleshoot.md#a-clock-is-wrong)",
    "RaftcoordCertificate": "[Renewal](../operations/security.md#renew-the-certificates)",
    "RaftcoordPreparedTooLong": "[Participants](../operations/troubleshoot.md#a-confirm-that-always-fails)",
    "RaftcoordParticipantFailing": "[Exceptions](participants.md#exceptions)",
    "RaftcoordLostCommits": "[Lost commits](../operations/backup.md#a-store-has-lost-commits)",
    "RaftcoordResourceUnreachable": "[Failover](../operations/resolver.md#failover)",
    "RaftcoordOverdueWork": "[Overdue work](../operations/monitor.md#overdue-work)",
    "RaftcoordLeftAlone": "[Resolver](../operations/resolver.md)",
}


def metric_page(
    rules: Iterable[Mapping[str, Any]],
    nodes: Iterable[Metric],
    branches: Iterable[Metric],
    certificates: Iterable[Metric],
) -> str:
    """Return the page for these alerting rules and metrics."""
    return _TEMPLATE.format(
        alerts="\n".join(map(_format_alert, rules)),
        nodes=_format_metrics(nodes),
        branches=_format_metrics(branches),
        certificates=_format_metrics(certificates),
    )


def _format_alert(rule: Mapping[str, Any]) -> str:
    text = "{summary}. {description}".format_map(rule["annotations"])
    text = re.sub(r"\{\{ \$labels\.(\w+) \}\}", lambda label: label[1].upper(), text)
    text = re.sub(r"\{\{ \$value \| humanizeDuration \}\}", "N seconds", text)
    text = re.sub(r"\{\{ \$value \| humanizePercentage \}\}", "N%", text)
    text = re.sub(r"\{\{ \$value \| humanize1024 \}\}B", "N bytes", text)
    text = re.sub(r"\{\{ \$value.*?\}\}", "N", text)
    name = rule["alert"]
    cells = [name, rule["labels"]["severity"], rule.get("for", "0s"), text, _PROCEDURES.get(name, "")]
    return f"| {' | '.join(cells)} |"


def _format_metrics(families: Iterable[Metric]) -> str:
    rows = ["| name | type | description |", "| --- | --- | --- |"]
    for family in sorted(families, key=lambda each: each.name):
        # A collector declares its labels. A family that was parsed from a scrape has them only in its samples.
        declared = getattr(family, "_labelnames", ())
        labels = sorted({*declared, *(label for sample in family.samples for label in sample.labels)} - {"le"})
        assert family.samples or declared, f"{family.name} needs a sample that shows its labels"
        name = f"{family.name}_total" if family.type == "counter" else family.name
        if labels:
            name += f"{{{','.join(labels)}}}"
        rows.append(f"| `{name}` | {family.type} | {family.documentation} |")
    return "\n".join(rows)
