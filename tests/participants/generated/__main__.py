"""``python -m tests.participants.generated DATABASE`` judges many programs, and prints those that break a rule."""

from __future__ import annotations

import logging
import sys
import warnings
from collections import Counter
from contextlib import ExitStack, closing
from tempfile import TemporaryDirectory

import click

from raftcoord.tools.database_servers import DatabaseServer
from tests.participants.generated.actions import Database
from tests.participants.generated.judge import LISTED_DIFFERENCE, SETUPS, judge
from tests.participants.generated.programs import generate


@click.command()
@click.argument("kind", type=click.Choice(("sqlite", "postgresql", "mariadb", "mysql")))
@click.option("--seed", default=0, show_default=True, help="The first program's seed. It also selects the setup.")
@click.option("--count", default=2_000, show_default=True, help="The number of programs.")
def main(kind: str, seed: int, count: int) -> None:
    """Judge generated participants on a temporary database."""
    logging.disable()  # the programs fail on purpose
    warnings.filterwarnings("ignore", "Previous unbuffered result")
    sys.unraisablehook = lambda _: None  # PyMySQL tries to finish an unread result on a closed connection
    broken = Counter[str]()
    with ExitStack() as stack:
        if kind == "sqlite":
            url = f"sqlite:///{stack.enter_context(TemporaryDirectory())}/generated.db?mode=rwc"
        else:
            server = DatabaseServer(kind)
            stack.callback(server.stop)
            server.start()
            url = server.create_database("generated_programs")
        database = stack.enter_context(closing(Database(kind, url)))
        for program in map(generate, range(seed, seed + count)):
            setup = SETUPS[program.seed % len(SETUPS)]
            if findings := judge(database, program, setup):
                broken[findings[0].rule] += 1
                print(f"seed {program.seed} ({setup.describe()}): {findings[0].detail}\n{program.describe()}")
    print(f"{kind}: {broken.total()} of {count} programs broke a rule", dict(broken) or "")
    sys.exit(bool(broken.keys() - {LISTED_DIFFERENCE}))


if __name__ == "__main__":
    main()
