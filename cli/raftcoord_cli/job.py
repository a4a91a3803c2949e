"""raftcoord job: the undos and tasks that workers run, and the text of ``txn why --key``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

import click

from raftcoord_cli.options import Commands, Output, confirm, connect, counted, when, with_cluster, with_who, with_yes
from raftcoord_cli.reports import safe

if TYPE_CHECKING:
    from raftcoord.admin.jobs import Homes
    from raftcoord.config import Config
    from raftcoord.steps.history import AttemptRow, JobRow, RequestHistory

_STATES: Final = {
    "open": "called; will be undone unless its transaction or a retry commits",
    "undoing": "must be undone",
    "recheck": "not found at the provider; the lookup will be retried",
    "not-called": "not sent, or not found at the provider during the lifetime of its key",
    "held": "held for an operator",
    "given-up": "given up",
}
_LEDGER_S: Final = 2.0


@click.group(cls=Commands)
def job() -> None:
    """Inspect failing undos and tasks."""


@job.command()
@click.option("--all", "every", is_flag=True, help="List all unfinished jobs.")
@click.option(
    "--limit",
    type=click.IntRange(1, 10_000),
    default=50,
    show_default=True,
    help="Maximum number of rows, oldest first.",
)
@with_cluster
def ls(every: bool, limit: int, config: Config, output: Output) -> None:
    """List the undos and tasks that are failing, waiting, held or overdue."""
    with _homes(config) as homes:
        rows = homes.unfinished(limit + 1, only_problems=not every)
    lines = [
        f"job {row.id}  {when(row.at_ms)}  {f'key {safe(row.key)}  ' * bool(row.key)}{_job_text(row)}"
        for row in rows[:limit]
    ]
    if has_more := len(rows) > limit:
        lines.append("more jobs exist; increase --limit to list them")
    nothing = "no undo or task is " + ("unfinished" if every else "failing or overdue")
    output.result({"jobs": [row._asdict() for row in rows[:limit]], "more": has_more}, "\n".join(lines) or nothing)


@job.command()
@click.argument("ids", metavar="[ID]...", nargs=-1)
@click.option("--all", "every", is_flag=True, help="Retry all failing jobs, except held ones.")
@click.option("--by-name", is_flag=True, help="Let any function with the job's name run it, even from another module.")
@with_yes
@with_cluster
def retry(ids: tuple[str, ...], every: bool, by_name: bool, yes: bool, config: Config, output: Output) -> None:
    """Retry failing undos or tasks now, without waiting for their backoff.

    A held undo is attempted once more. If its key has expired, the provider treats that attempt as a new call, so check
    the provider's records first.
    """
    if every == bool(ids):
        raise click.UsageError("specify either ID or --all")
    if every and by_name:
        raise click.UsageError("--by-name needs the ID of each job")
    with _homes(config) as homes:
        for row in map(homes.find, ids):
            if row.state == "held":
                confirm(f"repeat the held undo of step {safe(row.name)}, although it may take effect twice?", yes)
        count = homes.retry(ids or None, by_name=by_name)
    text = f"{counted(count, 'job is', 'jobs are')} due now" if count else "no matching job is waiting for a retry"
    output.result({"retried": count}, text)


@job.command("give-up")
@click.argument("job_id", metavar="ID")
@with_who
@click.option("--why", required=True, help="The reason, such as 'refunded by hand'. It is stored with the job.")
@with_yes
@with_cluster
def give_up(job_id: str, who: str, why: str, yes: bool, config: Config, output: Output) -> None:
    """Stop retrying an undo or task permanently, and erase its arguments.

    A call that is running is not interrupted. The earlier steps of the same request are still undone.
    """
    if not why.strip():
        raise click.UsageError("--why needs a reason")
    with _homes(config) as homes:
        row = homes.find(job_id)
        confirm(f"give up the {'undo of ' * (row.kind == 'step')}{row.kind} {safe(row.name)} permanently?", yes)
        row = homes.give_up(job_id, who, why)
    output.result(row._asdict(), f"{row.id}  {_job_text(row)}")


def explain_key(key: str, scope: str | None, config: Config, output: Output) -> None:
    """Print the attempts, steps, undos and tasks of the requests with ``key``."""
    with _homes(config) as homes:
        found = homes.history(key, scope)
    found = [each._replace(attempts=[_with_outcome(row, each, config) for row in each.attempts]) for each in found]
    nothing = (
        f"the key {key!r} is not stored: it was never used, has expired, or its transaction has not reached a step or "
        "its commit"
    )
    text = "\n".join(line for each in found for line in _history_lines(key, each))
    output.result({"key": key, "requests": [each.to_json() for each in found]}, text or nothing)


@contextmanager
def _homes(config: Config) -> Iterator[Homes]:
    from raftcoord.admin.jobs import homes_of

    with homes_of(config) as homes:
        for name, error in homes.unreachable.items():
            click.echo(f"warning: {name} was not searched: {safe(error)}", err=True)
        yield homes


def _with_outcome(attempt: AttemptRow, history: RequestHistory, config: Config) -> AttemptRow:
    """Ask the nodes about an attempt whose end the home does not show. Its branch may still be prepared."""
    from raftcoord.errors import Overloaded, Unavailable
    from raftcoord.types import State

    if attempt.state != "unknown":
        return attempt
    try:
        with connect(config, "txn") as client:
            answer = client.status(attempt.txid, timeout=_LEDGER_S)
    except (Unavailable, Overloaded):
        return attempt._replace(reason="the cluster has no quorum, or cannot be reached")
    if answer.state in (State.COMMITTED, State.ABORTED):
        return attempt._replace(
            state="committed" if answer.state is State.COMMITTED else "failed", reason=answer.reason
        )
    return history.inferred(
        attempt._replace(reason="the transaction is still running, or its program exited before the commit")
    )


def _history_lines(key: str, history: RequestHistory) -> Iterator[str]:
    scope = f", scope {safe(history.scope)}" * bool(history.scope)
    yield f"key {safe(key)}{scope} in {history.resource}: {'COMMITTED' if history.is_committed else 'no commit found'}"
    for attempt in history.attempts:
        reason = f": {safe(attempt.reason)}" * bool(attempt.reason)
        yield f"  {when(attempt.at_ms)}  attempt {attempt.txid}  {attempt.state}{reason}"
        yield from (f"      job {row.id}  {_job_text(row)}" for row in history.jobs if row.txid == attempt.txid)


def _job_text(row: JobRow) -> str:
    from raftcoord import limits
    from raftcoord._internal.env import wall_ms

    parts = [f"{row.kind} {safe(row.name)}: {_STATES.get(row.state, row.state)}"]
    if row.state in ("undone", "done"):
        return f"{parts[0]} at {when(row.changed_ms)}" + f", after {counted(row.failures, 'failure')}" * bool(
            row.failures
        )
    if row.failures:
        parts.append(counted(row.failures, "failure"))
    if row.due_ms is not None and row.due_ms < wall_ms() - limits.JOB_UNSERVED_MS:
        parts.append(f"overdue since {when(row.due_ms)}; check that a worker is running")
    elif row.due_ms is not None:
        parts.append(f"due at {when(row.due_ms)}")
    if row.last_error:
        parts.append(safe(row.last_error))
    return "; ".join(parts)
