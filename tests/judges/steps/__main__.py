"""Plays generated stories on one kind of database. A story that breaks a rule is reduced and printed."""

import argparse
import asyncio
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
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

from raftcoord.databases.database import ServerNotInstalled
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank, SqliteBank
from tests.judges.steps.entries import ENTRIES
from tests.judges.steps.examples import EXAMPLES
from tests.judges.steps.stories import Story, generate, in_one_database, parse, simpler
from tests.judges.steps.world import Play, World
from tests.support.paths import ROOT
from tests.support.servers import StartedElsewhere

PROGRAM = "python -m tests.judges.steps"
HANG_S = 150
REDUCE_S = 30


def options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=PROGRAM, description=__doc__)
    parser.add_argument("database", choices=("postgresql", "mariadb", "mysql", "sqlite"))
    parser.add_argument("--seed", default="0")
    parser.add_argument("--count", type=int, default=3, help="stories for each entry point, or repeats of --replay")
    parser.add_argument("--minutes", type=float, help="continue with new stories for this time")
    parser.add_argument("--entry", action="append", choices=ENTRIES, help="only this entry point; can be repeated")
    parser.add_argument("--no-nodes", action="store_true", help="use one database, and the cluster URL 'none'")
    parser.add_argument("--replay", type=parse, metavar="STORY", help="play this story, with raftcoord's log")
    parser.add_argument("--server", nargs=2, metavar=("PORT", "DIRECTORY"), help="use this running test server")
    given = parser.parse_args()
    if given.no_nodes and given.database not in ("postgresql", "sqlite"):
        parser.error("--no-nodes needs postgresql or sqlite")
    return given


def new_banks(given: argparse.Namespace, stack: ExitStack) -> dict[str, Bank]:
    names = ("default",) if given.no_nodes else ("default", "second")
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


def chosen_stories(given: argparse.Namespace) -> Iterator[Story]:
    if given.replay:
        yield from [given.replay] * given.count
        return
    yield from (story for story in EXAMPLES if story.entry in (given.entry or ENTRIES))
    end = float("inf") if given.minutes is None else time.monotonic() + 60 * given.minutes
    for number in range(given.count) if given.minutes is None else itertools.count():
        for entry in given.entry or ENTRIES:
            if time.monotonic() > end:
                return
            yield generate(entry, f"{given.database} {given.seed} {number}")


def played(world: World, story: Story, database: str) -> Play:
    def give_up() -> None:
        faulthandler.dump_traceback()
        for task in asyncio.all_tasks(world.entries.loop):
            awaited = task.get_coro()
            while frame := getattr(awaited, "cr_frame", None):
                print(task.get_name(), frame, file=sys.stderr)
                awaited = awaited.cr_await
        play.problems.append(f"the story hangs: it has not ended after {HANG_S} s")
        report(play, database)
        os._exit(1)

    play, watchdog = Play(world, story), threading.Timer(HANG_S, give_up)
    watchdog.start()
    try:
        play.play()
    except Exception:
        play.problems.append(f"the story cannot be played: {traceback.format_exc()}")
        report(play, database)  # it is not reduced, because it may have left locks behind
        raise SystemExit(1) from None
    finally:
        watchdog.cancel()
    return play


def reduced(play: Play, database: str) -> Play:
    """A smaller story that breaks the same rule."""
    rule, end, at = play.problems[0].partition(":")[0], time.monotonic() + REDUCE_S, 0
    while time.monotonic() < end and (variants := list(simpler(play.story))[at:]):
        other = played(play.world, variants[0], database)
        if any(problem.startswith(rule) for problem in other.problems):
            play, at = other, max(0, at - 2)
        else:
            at += 1
    return play


def report(play: Play, database: str) -> None:
    line = "".join(each.strip() for each in repr(play.story).splitlines())
    print(play.story, *play.log, *(f"BROKEN RULE: {each}" for each in dict.fromkeys(play.problems)), sep="\n")
    option = "" if play.world.has_nodes else " --no-nodes"
    print(f"To repeat it:\n{PROGRAM} {database}{option} --replay {shlex.quote(line)}", flush=True)


def main() -> int:
    given, count = options(), 0
    os.environ["SSL_CERT_FILE"] = str(ROOT / "tests" / "support" / "unused_ca.pem")  # see tests/conftest.py
    os.environ["RAFTCOORD_URL"] = "none" if given.no_nodes else ""
    warnings.filterwarnings("ignore", "coroutine .* was never awaited")
    logging.basicConfig(level=logging.WARNING if given.replay else logging.CRITICAL)
    with ExitStack() as stack:
        world = stack.enter_context(World(new_banks(given, stack)))
        stories = chosen_stories(given)
        for story in map(in_one_database, stories) if given.no_nodes else stories:
            if (play := played(world, story, given.database)).problems:
                report(play if given.replay else reduced(play, given.database), given.database)
                return 1
            count += 1
    print(f"{count} stories passed")
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except ServerNotInstalled as absent:
        print(f"NOT TESTED: {absent.server}: {absent}")
