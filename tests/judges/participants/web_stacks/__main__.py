"""``python -m tests.judges.participants.web_stacks STACK DATABASE`` prints the totals of one run, and its result."""

import logging
import sys
import time
from typing import Any

import click

from raftcoord.databases.database import ServerNotInstalled
from tests.judges.participants.web_stacks.judge import Report, judge
from tests.judges.participants.web_stacks.site import Settings


def describe(report: Report) -> list[str]:
    committed = report.count_commits()
    refused = sum(order.is_refused for order in report.orders)
    aborted = len(report.orders) - committed - refused
    lost = sum(deposit.was_server_killed for deposit in report.deposits)
    failed = len(report.list_web_failures())
    slowest_s = max((deposit.duration_s for deposit in report.deposits), default=0)
    return [
        f"orders: {len(report.orders)} ({committed} committed, {refused} refused, {aborted} aborted otherwise)",
        f"web requests: {len(report.deposits)} ({lost} lost with their server, {failed} failed otherwise); "
        f"the slowest took {slowest_s:.1f} s",
        "killed: " + ", ".join(f"{count} {name}" for name, count in report.kills.items()),
        f"WRONG: {'; '.join(report.violations)}" if report.violations else "exact",
    ]


@click.command(context_settings={"show_default": True})
@click.argument("stack", type=click.Choice(["fastapi", "flask"]))
@click.argument("database", type=click.Choice(["postgresql", "mariadb"]))
@click.option("--orders", type=click.IntRange(1), default=2000, help="More are sent until each fault has occurred.")
@click.option("--pooler", "has_pooler", is_flag=True, help="Connect through PgBouncer in transaction mode.")
@click.option("--preload", "is_preloaded", is_flag=True, help="Run two workers per instance under gunicorn --preload.")
@click.option("--driver", help="SQLAlchemy's name for another driver, such as asyncmy.")
@click.option("--log", "shows_log", is_flag=True, help="Print the web servers' log.")
def main(shows_log: bool, **options: Any) -> None:
    """Judge a participant in a web server, while instances, leaders and its database connections are killed."""
    settings = Settings(**options)
    if settings.has_pooler and settings.database != "postgresql":
        raise click.UsageError("--pooler requires postgresql")
    logging.disable()  # the client and bob run in this process, and would warn of each killed leader
    began = time.monotonic()
    try:
        report = judge(settings)
    except ServerNotInstalled as error:
        sys.exit(f"NOT TESTED: {error}")
    if shows_log:
        print(report.log, file=sys.stderr)
    print(f"{settings.stack} on {settings.url_scheme}: {time.monotonic() - began:.0f} s", *describe(report), sep="\n")
    sys.exit(1 if report.violations else 0)


if __name__ == "__main__":
    main()
