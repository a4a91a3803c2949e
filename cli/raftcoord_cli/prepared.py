"""raftcoord participant prepared: lists a participant's prepared branches with their payloads."""

import json
from typing import TYPE_CHECKING, Any, Final

import click

from raftcoord_cli.doctor import parse_participant_sources
from raftcoord_cli.options import Output, connect_async, format_count, with_cluster
from raftcoord_cli.reports import sanitize_line

if TYPE_CHECKING:
    from raftcoord.admin.doctor.participant_reader import ParticipantSource
    from raftcoord.admin.prepared import BranchOutcome, PreparedPage, PreparedRow
    from raftcoord.config import Config
    from raftcoord.types import TxId

_UNREADABLE_STORES: Final = {
    **dict.fromkeys(("redis", "rediss", "valkey", "valkeys"), "Redis"),
    **dict.fromkeys(("mongodb", "mongodb+srv"), "MongoDB"),
    **dict.fromkeys(("http", "https"), "an HTTP service"),
}
"""The stores of participants that have no reader, keyed by URL scheme."""


@click.command()
@click.argument("store", metavar="NAME=URL")
@click.option("--txid", help="Show only the branch of this transaction.")
@click.option(
    "--limit",
    type=click.IntRange(1, 10_000_000),
    default=20,
    show_default=True,
    help="Maximum number of branches, oldest txid first.",
)
@with_cluster
def prepared(store: str, txid: str | None, limit: int, config: Config | None, output: Output) -> None:
    """List a participant's prepared branches, with their outcomes and payloads.

    NAME is the name that `raftcoord participant ls` shows. URL is that of the participant's SQL database, or the file
    of `participant run`. Redis, MongoDB and HTTP services cannot be read. The command changes nothing, and imports
    none of your code. If the nodes are down, NAME is the name in the participant's constructor, and the outcomes are
    unknown.

    Each line has a txid, an age, the transaction's outcome, and the payload and result as JSON. The age can be up to a
    minute too high. The payload is shown as the caller sent it. Bytes are shown as hex digits, and NaN and infinity as
    strings.

    A RemoteStep's result is wrapped in a list, and is null until `do` has returned. The file of `participant run`
    stores no payloads or times, so its lines show the locked accounts, their amounts after a commit, and the txid's
    age.

    Exit code 0: the store was read; 2: wrong name or store; 5: the database cannot be reached.
    """
    import asyncio

    from raftcoord.types import TxId

    name, source = _parse_store(store)
    only = None if txid is None else TxId.parse(txid)
    page, outcomes, problem = asyncio.run(_read(name, source, limit, only, config))
    notes = [f"Some outcomes are unknown: {problem}"] if problem and page.rows else []
    if page.clusters > 1:
        notes.append(f"No node responded, so the list covers all {page.clusters} clusters that {name} serves.")
    if output.as_json:
        branches = list(map(_branch_to_json, page.rows, outcomes))
        output.print_result({"participant": name, "branches": branches, "left_out": page.left_out, "notes": notes}, "")
        return
    for row, outcome in zip(page.rows, outcomes, strict=True):
        click.echo(_format_branch(row, outcome))
    if not page.rows:
        click.echo(f"{sanitize_line(name)} has no prepared branch{'' if only is None else f' of {only}'}")
    if page.left_out:
        more = format_count(page.left_out, "more prepared branch is", "more prepared branches are")
        click.echo(f"{more} not shown; raise --limit, or select one with --txid")
    for note in notes:
        click.echo(sanitize_line(note))


def _parse_store(given: str) -> tuple[str, ParticipantSource]:
    from raftcoord.errors import ConfigError

    scheme, separator, _ = given.partition("=")[2].partition("://")
    if separator and (kind := _UNREADABLE_STORES.get(scheme.lower())):
        raise ConfigError(
            f"this command reads only PostgreSQL, MariaDB, MySQL and SQLite, and cannot read {kind}. List the txids "
            "with `raftcoord txn ls --state open`. If an order has a key, `raftcoord txn why --key KEY` shows its txid"
        )
    context = click.get_current_context()
    parameter = context.command.params[0]
    try:
        ((name, source),) = parse_participant_sources(context, parameter, (given,)).items()
    except click.BadParameter as error:
        raise click.BadParameter(error.message, context, parameter) from None
    return name, source


async def _read(
    name: str, source: ParticipantSource, limit: int, txid: TxId | None, config: Config | None
) -> tuple[PreparedPage, list[BranchOutcome], str]:
    """Return the branches, their outcomes, and the reason for unknown outcomes or "".

    ``config`` is None if no node could be asked at the cluster's URL.
    """
    import asyncio

    from raftcoord.admin.prepared import BranchOutcome, OutcomeReader, Registration, fetch_registration, read_prepared
    from raftcoord.errors import Overloaded, Unavailable

    problem = "no node could be asked"
    if config is not None:
        async with connect_async(config, "participant") as client:
            try:
                registration = await fetch_registration(client)
            except (Unavailable, Overloaded) as error:
                problem = str(error)
            else:
                page = await asyncio.to_thread(read_prepared, name, source, registration, limit, txid)
                reader = OutcomeReader(client, registration.list_aliases(name))
                return page, await reader.read_all([row.txid for row in page.rows]), reader.problem
    page = await asyncio.to_thread(read_prepared, name, source, Registration("", {}), limit, txid)
    return page, [BranchOutcome(None)] * len(page.rows), problem


def _branch_to_json(row: PreparedRow, outcome: BranchOutcome) -> dict[str, Any]:
    return {
        "txid": str(row.txid),
        "age_ms": row.age_ms,
        "outcome": None if outcome.state is None else outcome.state.name,
        "reason": outcome.reason,
        "committed_without_branch": outcome.committed_without_branch,
        "payload": row.payload,
        "result": row.result,
    }


def _format_branch(row: PreparedRow, outcome: BranchOutcome) -> str:
    """Format a branch as one line, so that grep finds the txid of an order."""
    from raftcoord.api.times import format_duration

    state = "unknown" if outcome.state is None else outcome.state.name
    if outcome.committed_without_branch:
        state += " without this branch, which must be cancelled"
    values = f"payload {_format_json(row.payload)}  result {_format_json(row.result)}"
    return f"{row.txid}  {format_duration(row.age_ms):>6}  {state:<9}  {values}"


def _format_json(value: Any) -> str:
    """Return JSON in which letters of any script are readable, and characters that control a terminal are escaped."""
    text = json.dumps(value, ensure_ascii=False)
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() else json.dumps(each)[1:-1] for each in text)
