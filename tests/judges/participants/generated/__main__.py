"""``python -m tests.judges.participants.generated [ROW]...`` prints the generated programs that break a rule."""

import sys
from contextlib import ExitStack
from fnmatch import fnmatchcase
from functools import cache
from tempfile import TemporaryDirectory

import click

from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import new_database
from tests.judges.participants.generated.drivers import ROWS, Row


def select_rows(patterns: tuple[str, ...]) -> list[Row]:
    rows = []
    for pattern in patterns or ("*",):
        found = [row for name, row in ROWS.items() if fnmatchcase(name, pattern)]
        if not found:
            raise click.UsageError(f"no row matches {pattern!r}; --list prints their names")
        rows += found
    return rows


@click.command()
@click.argument("patterns", metavar="[ROW]...", nargs=-1)
@click.option("--seed", default=0, show_default=True, help="The first program's seed. It also selects the setup.")
@click.option("--count", default=200, show_default=True, help="The number of programs for each row.")
@click.option("--list", "only_lists", is_flag=True, help="Print the names of the rows, and run nothing.")
def main(patterns: tuple[str, ...], seed: int, count: int, only_lists: bool) -> None:
    """Judge generated participants on temporary databases.

    ROW is a name in the table of drivers, or a pattern such as 'mariadb/*'. The default is all rows.
    """
    rows = select_rows(patterns)
    if only_lists:
        print(*(row.name for row in rows), sep="\n")
        return
    failed = []
    with ExitStack() as stack:

        @cache
        def start_server(kind: str) -> DatabaseServer:
            server = DatabaseServer(kind)
            stack.callback(server.stop)
            server.start()
            return server

        for row in rows:
            if missing := row.find_missing():
                print(f"{row.name}: NOT TESTED: {missing}", flush=True)
                continue
            if row.database == "sqlite":
                url = f"sqlite:///{stack.enter_context(TemporaryDirectory())}/generated.db?mode=rwc"
            else:
                url = start_server(row.database).create_database(new_database())
            if not row.run(url, seed, count):
                failed.append(row.name)
    if failed:
        sys.exit(f"these rows have failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
