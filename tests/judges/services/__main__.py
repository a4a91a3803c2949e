"""Plays generated stories of joined services on one kind of database. A story that breaks a rule is printed."""

import argparse
import faulthandler
import itertools
import logging
import os
import shlex
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

from raftcoord.databases.database import ServerNotInstalled
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank, SqliteBank
from tests.judges.services.examples import EXAMPLES
from tests.judges.services.play import Play
from tests.judges.services.stories import DATABASES, ENTRIES, Author, Story, parse
from tests.judges.services.world import World
from tests.support.servers import StartedElsewhere

PROGRAM = "python -m tests.judges.services"
HANG_S = 240


def options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=PROGRAM, description=__doc__)
    parser.add_argument("database", choices=("postgresql", "mariadb", "mysql", "sqlite"))
    parser.add_argument("--seed", default="0")
    parser.add_argument("--count", type=int, default=8, help="generated stories, or repeats of --replay")
    parser.add_argument("--minutes", type=float, help="continue with new stories for this time")
    parser.add_argument("--entry", choices=ENTRIES, help="play all stories through this entry point")
    parser.add_argument("--nodes", type=int, default=1, choices=(1, 3))
    parser.add_argument(
        "--examples",
        nargs="*",
        default=list(EXAMPLES),
        choices=EXAMPLES,
        metavar="NAME",
        help="play only these fixed stories before the generated ones",
    )
    parser.add_argument("--replay", type=parse, metavar="STORY", help="play this story, with raftcoord's log")
    parser.add_argument("--keep-going", action="store_true", help="continue after a story has broken a rule")
    parser.add_argument("--verbose", action="store_true", help="print the log of each story")
    parser.add_argument("--server", nargs=2, metavar=("PORT", "DIRECTORY"), help="use this running test server")
    return parser.parse_args()


def new_banks(given: argparse.Namespace, stack: ExitStack) -> dict[str, Bank]:
    names = list(itertools.chain(*DATABASES.values()))
    if given.database == "sqlite":
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        return {name: stack.enter_context(closing(SqliteBank(directory / f"{name}.db"))) for name in names}
    if given.server:
        server: DatabaseServer = StartedElsewhere(given.database, int(given.server[0]), given.server[1])
    else:
        server = DatabaseServer(given.database)
        stack.callback(server.stop)
        server.start()
    kind = PostgreSqlBank if given.database == "postgresql" else MariaDbBank
    return {name: stack.enter_context(closing(kind(server))) for name in names}


def chosen_stories(given: argparse.Namespace) -> Iterator[tuple[str, Story]]:
    if given.replay:
        yield from [("replay", given.replay)] * given.count
        return
    end = float("inf") if given.minutes is None else time.monotonic() + 60 * given.minutes
    for name in given.examples:
        if given.database == "postgresql" or not EXAMPLES[name].is_serializable:
            yield f"example {name}", EXAMPLES[name]
    for number in range(given.count) if given.minutes is None else itertools.count():
        if time.monotonic() > end:
            return
        yield f"seed {given.seed}, story {number}", Author(f"{given.database} {given.seed} {number}").story()


def played(world: World, title: str, story: Story, given: argparse.Namespace) -> Play:
    def report() -> None:
        line = "".join(each.strip() for each in repr(story).splitlines())
        print(title, story, *play.log, *(f"BROKEN RULE: {each}" for each in play.problems), sep="\n")
        print(
            f"To repeat it:\n{PROGRAM} {given.database} --nodes {given.nodes} --replay {shlex.quote(line)}", flush=True
        )

    def give_up() -> None:
        faulthandler.dump_traceback()
        play.problems.append(f"the story hangs: it has not ended after {HANG_S} s")
        report()
        os._exit(1)

    play, watchdog = Play(world, parse(repr(story))), threading.Timer(HANG_S, give_up)
    watchdog.start()
    try:
        play.play()
    except Exception:
        play.problems.append(f"the story cannot be played: {traceback.format_exc()}")
    finally:
        watchdog.cancel()
    if play.problems or given.verbose:
        report()
    return play


def main() -> int:
    given, passed, failed, commits = options(), 0, 0, 0
    logging.basicConfig(level=logging.WARNING if given.replay else logging.CRITICAL)
    with ExitStack() as stack:
        world = stack.enter_context(World(new_banks(given, stack)))
        world.start(given.nodes)
        for title, story in chosen_stories(given):
            play = played(world, title, replace(story, entry=given.entry or story.entry), given)
            if play.problems and not given.keep_going:
                return 1
            passed, failed = passed + (not play.problems), failed + bool(play.problems)
            commits += len(play.committed)
    print(f"{passed} stories passed\n{commits} transactions committed")
    return 1 if failed else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except ServerNotInstalled as absent:
        print(f"NOT TESTED: {absent.server}: {absent}")
