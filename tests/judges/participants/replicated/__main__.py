"""``python -m tests.judges.participants.replicated [CASE]...`` prints one line for each case."""

import logging
import sys
from fnmatch import fnmatchcase
from typing import Any, Final

import click

from raftcoord.databases.database import ServerNotInstalled
from tests.judges.participants.replicated.events import Report
from tests.judges.participants.replicated.judge import CASES, judge
from tests.judges.participants.replicated.site import INSTANCES, Settings

_LINE: Final = "{:22} {:11} {:11} {:>6} {:>8} {:>9}  {}"


def select_cases(patterns: tuple[str, ...]) -> list[str]:
    names = []
    for pattern in patterns or ("*",):
        found = [name for name in CASES if fnmatchcase(name, pattern)]
        if not found:
            raise click.UsageError(f"no case matches {pattern!r}; --list prints their names")
        names += found
    return names


def describe(report: Report) -> list[object]:
    """Return the columns that follow a case's name."""
    result = "exact" if report.repaired is None else f"loss logged; exact after {report.repaired} repairs"
    if report.faults:
        result = f"WRONG: {'; '.join(report.faults)}"
    resumed = "-" if report.resumed_s is None else f"{report.resumed_s:.1f} s"
    return [report.orders, resumed, report.most_sessions or "-", result]


@click.command(context_settings={"show_default": True})
@click.argument("patterns", metavar="[CASE]...", nargs=-1)
@click.option("--threads", type=click.IntRange(INSTANCES), default=Settings.threads, help="Of both instances together.")
@click.option("--absence", "absence_s", default=Settings.absence_s, help="Seconds for which a lost standby is down.")
@click.option("--outcome-timeout", "outcome_timeout_s", default=Settings.outcome_timeout_s, help="The participant's.")
@click.option("--pause", "pause_s", default=Settings.pause_s, help="Seconds between a caller's orders.")
@click.option("--log", "shows_log", is_flag=True, help="Print the participant's log after each case.")
@click.option("--list", "only_lists", is_flag=True, help="Print the names of the cases, and run nothing.")
def main(patterns: tuple[str, ...], shows_log: bool, only_lists: bool, **settings: Any) -> None:
    """Judge a participant on temporary replicated servers.

    CASE is EVENT/DATABASE/WAY, or a pattern such as '*/mariadb/url'. The default is all cases. The column "resumed" is
    the time from the end of the event until a new order has committed, and "sessions" is the most that the participant
    had on the server while the standby was down.
    """
    names = select_cases(patterns)
    if only_lists:
        print(*names, sep="\n")
        return
    logging.disable()  # the node runs in this process, and would warn of each failed request
    print(_LINE.format("event", "database", "way", "orders", "resumed", "sessions", "result"), flush=True)
    failed = []
    for name in names:
        try:
            report = judge(CASES[name], Settings(**settings))
        except ServerNotInstalled as error:
            print(_LINE.format(*name.split("/"), "-", "-", "-", f"NOT TESTED: {error}"), flush=True)
            continue
        print(_LINE.format(*name.split("/"), *describe(report)), flush=True)
        if shows_log:
            print(report.log, file=sys.stderr)
        if report.faults:
            failed.append(name)
    if failed:
        sys.exit(f"these cases have failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
