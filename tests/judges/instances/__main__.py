"""Plays generated stories on one kind of store, many at a time. Each story that breaks a rule is printed."""

import argparse
import itertools
import logging
import math
import os
import resource
import shutil
import signal
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from raftcoord.databases.database import ServerNotInstalled
from tests.judges.instances import rules
from tests.judges.instances.examples import EXAMPLES
from tests.judges.instances.history import History
from tests.judges.instances.play import Play
from tests.judges.instances.stores import KINDS
from tests.judges.instances.stories import Story, generate, parse
from tests.judges.instances.world import World
from tests.support.paths import ROOT

PROGRAM: Final = "python -m tests.judges.instances"
_START_EVERY_S: Final = 0.4
"""The least time between the starts of two stories, whose processes would otherwise all start at once."""


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=PROGRAM, description=__doc__)
    parser.add_argument("store", choices=KINDS)
    parser.add_argument("--seed", type=int, default=0, help="the first story's seed; each further story adds 1")
    parser.add_argument("--count", type=int, help="generated stories [default: 20], or repeats of the given ones")
    parser.add_argument("--minutes", type=float, help="start new stories for this time")
    parser.add_argument("--at-once", type=int, default=20, help="stories that run at a time [default: %(default)s]")
    parser.add_argument("--example", action="append", choices=EXAMPLES, help="play this example; can be repeated")
    parser.add_argument("--replay", type=parse, metavar="STORY", help="play this story")
    parser.add_argument("--keep", type=Path, metavar="DIRECTORY", help="save each failed story's timeline and logs")
    return parser.parse_args()


def choose_stories(given: argparse.Namespace) -> Iterator[tuple[str, Story]]:
    """Yield each story with its title."""
    if given.replay or given.example:
        fixed = [("replay", given.replay)] if given.replay else [(name, EXAMPLES[name]) for name in given.example]
        yield from fixed * (given.count or 1)
        return
    end = time.monotonic() + 60 * (given.minutes or math.inf)
    for seed in itertools.islice(itertools.count(given.seed), given.count or (None if given.minutes else 20)):
        if time.monotonic() > end:
            return
        yield f"seed {seed}", generate(seed)


def describe(history: History, began: float) -> Iterator[str]:
    """Yield the lines of a story's timeline."""
    spans = [(span.start, span.end, "the machine is busy") for span in history.busy]
    spans += [(at, at, "a new leader is elected") for at in history.elections]
    for number, life in enumerate(history.lives):
        ending = "is killed" if life.is_killed else "stops"
        spans.append((life.ready, life.ended, f"instance {number} serves with the fee {life.fee}, and {ending}"))
        spans += [(span.start, span.end, f"instance {number} is frozen") for span in life.freezes]
    for order in history.orders:
        spans.append((order.start, order.end, f"order {order.number} ({order.kind}): {order.result} {order.reason}"))
    for call in history.calls:
        effect = "applied" if call.id in history.journal else "not applied"
        spans.append(
            (call.start, call.end, f"  {call.function} {call.id} of order {call.order}: {effect} {call.fault}")
        )
    spans += [
        (at, at, name) for name in ("corrected", "woken", "failover") if (at := getattr(history, name)) < math.inf
    ]
    for start, end, text in sorted(spans):
        yield f"{start - began:7.2f} {end - began:7.2f}  {text}\n"


class Run:
    """Plays the chosen stories, and counts the results."""

    def __init__(self, world: World, given: argparse.Namespace) -> None:
        self.durations: list[float] = []
        self.failed = 0
        self.results: Counter[str] = Counter()
        self._world = world
        self._given = given
        self._stories = enumerate(choose_stories(given))
        self._starting = threading.Lock()
        self._reporting = threading.Lock()

    def play_stories(self) -> None:
        while not self._world.is_closed.is_set():
            with self._starting:
                if (chosen := next(self._stories, None)) is None:
                    return
                time.sleep(_START_EVERY_S)
            number, (title, story) = chosen
            self._play(f"shop{number}", title, story)

    def _play(self, name: str, title: str, story: Story) -> None:
        start = time.monotonic()
        play = Play(self._world, story, name)
        try:
            play.play()
            problems = rules.find_problems(play.history)
        except InterruptedError:
            return
        except Exception:
            problems = [f"the story cannot be played: {traceback.format_exc()}"]
        with self._reporting:
            self.durations.append(time.monotonic() - start)
            self.results.update(f"{order.kind} {order.result}" for order in play.history.orders)
            if problems:
                self.failed += 1
                self._report(play, title, story, problems)
        shutil.rmtree(play.directory)

    def _report(self, play: Play, title: str, story: Story, problems: list[str]) -> None:
        print(f"\n{title}:", *(f"BROKEN RULE: {each}" for each in problems), sep="\n")
        if self._given.keep:
            (play.directory / "timeline").write_text("".join(describe(play.history, play.began)))
            kept = self._given.keep / f"{self._given.store}-{title.replace(' ', '-')}-{play.directory.name}"
            print(f"The timeline and the logs are in {shutil.copytree(play.directory, kept, dirs_exist_ok=True)}")
        print(f'To repeat it:\n{PROGRAM} {self._given.store} --replay "{story}"', flush=True)


def main() -> int:
    given = read_options()
    os.environ["SSL_CERT_FILE"] = str(ROOT / "tests" / "support" / "unused_ca.pem")  # see tests/conftest.py
    logging.basicConfig(level=logging.CRITICAL)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(most_files, 10_000), most_files))
    with ExitStack() as stack:
        world = World(stack, given.store)
        start = time.monotonic()
        run = Run(world, given)
        threads = stack.enter_context(ThreadPoolExecutor(given.at_once))
        stack.callback(world.is_closed.set)
        for player in [threads.submit(run.play_stories) for _ in range(given.at_once)]:
            player.result()
        busy_s = sum(span.end - span.start for span in world.list_busy()[:-1])
        total_s = time.monotonic() - start
    print("\norders:", ", ".join(f"{count} {name}" for name, count in sorted(run.results.items())))
    mean_s = sum(run.durations) / max(len(run.durations), 1)
    print(f"{total_s:.0f} s in all, and {mean_s:.0f} s per story; the machine was too busy for {busy_s:.0f} s")
    print(f"{len(run.durations) - run.failed} stories passed")
    if run.failed:
        print(f"{run.failed} stories failed")
    return int(run.failed > 0)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except ServerNotInstalled as absent:
        print(f"NOT TESTED: {absent.server}: {absent}")
