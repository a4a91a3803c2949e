"""Compares seeded sequences of requests on one thread with the same functions in the ORM's plain transactions.

    python -m tests.participants.sqlalchemy.sequences sqlalchemy sqlite postgresql mariadb mysql --count 200

This module does not depend on an ORM. ``sequences_sqlalchemy.APPLICATIONS`` has a class with the members of the
protocol below for each stack. To judge another release, put its source first:
``PYTHONPATH=RELEASE:RELEASE/cli:. python -P -m ...``.
"""

import argparse
import logging
import random
import sys
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any, Protocol

import raftcoord
from raftcoord._internal.env import wall_ms
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.interface import Abort, Commit, Prepare
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId, Vote
from tests.support.until import until


@dataclass(frozen=True)
class Call:
    """One function, and what happens before it."""

    action: str
    ending: str = "return"
    """Either "return", "refuse" or "fail"."""
    function: str = "reserve"
    before: str = ""
    """Either "", "lose the connection" or "sweep"."""


@dataclass(frozen=True)
class Sequence:
    features: tuple[str, ...]
    """The application's pool, listeners and so on."""
    calls: tuple[Call, ...]


@dataclass
class Outcome:
    accepted: list[bool]
    data: object


class Application(Protocol):
    """A service with empty tables. Its constructor receives a database's URL and a sequence's features."""

    MAY_BE_REFUSED: tuple[str, ...]
    """The actions that a participant may refuse, if it then stores nothing."""

    @staticmethod
    def choose(rng: random.Random) -> tuple[tuple[str, ...], list[str]]:
        """Return a sequence's features, and the actions that a correct program can use with them."""

    def make_adapter(self) -> Any: ...

    def adapt(self, kind: type) -> type:
        """Return the participant's class in the form that the adapter requires."""

    def run_plainly(self, function: Callable[[Any], object]) -> None: ...

    def perform(self, db: Any, action: str, number: int) -> None: ...

    def lose_connection(self) -> None:
        """End the connection that the last function has used."""

    def recover(self) -> None:
        """Do what a plain worker does after a lost connection, before its next transaction."""

    def read_data(self) -> object: ...

    def close(self) -> None: ...


def generate(kind: type[Application], seed: int) -> Sequence:
    rng = random.Random(seed)
    features, actions = kind.choose(rng)
    calls = []
    for _ in range(rng.randint(3, 7)):
        action = rng.choice(actions)
        ending = rng.choice(["return"] * 4 + ["refuse", "fail"])
        must_succeed = ending == "return" and action not in kind.MAY_BE_REFUSED
        function = rng.choice(["reserve", "confirm"]) if must_succeed else "reserve"
        calls.append(Call(action, ending, function, rng.choice(["", "", "", "lose the connection", "sweep"])))
    return Sequence(features, tuple(calls))


def _call(application: Application, db: Any, call: Call, number: int) -> None:
    application.perform(db, call.action, number)
    if call.ending == "refuse":
        raise VoteNo("sold out")
    if call.ending == "fail":
        raise KeyError("colour")


def _run_in_participant(application: Application, calls: tuple[Call, ...]) -> Outcome:
    class Shop(DatabaseParticipant):
        def reserve(self, db: Any, number: Any) -> None:
            if calls[number].function == "reserve":
                _call(application, db, calls[number], number)

        def confirm(self, db: Any, number: Any) -> None:
            if calls[number].function == "confirm":
                _call(application, db, calls[number], number)

        def cancel(self, db: Any, number: Any) -> None: ...

    def send(request: Any) -> object:
        ((_, reply),) = shop.run([request]) or until(lambda: shop.run([]), "the retry")
        return reply

    accepted = []
    with closing(application.adapt(Shop)("shop", application.make_adapter())) as shop:
        for number, call in enumerate(calls):
            if call.before == "lose the connection":
                application.lose_connection()
            elif call.before == "sweep":
                shop.prepared()
            txid = TxId.new()
            is_yes = send(Prepare(txid, number, wall_ms() + 30_000)) == Vote.yes()
            is_finished = send(Commit(txid) if is_yes else Abort(txid)) is None
            accepted.append(is_yes and is_finished)
    return Outcome(accepted, application.read_data())


def _run_plainly(application: Application, calls: tuple[Call, ...], skipped: set[int]) -> Outcome:
    def attempt(number: int, call: Call) -> bool:
        try:
            application.run_plainly(lambda db: _call(application, db, call, number))
        except VoteNo, KeyError:
            return False
        return True

    accepted = []
    for number, call in enumerate(calls):
        if call.before == "lose the connection":
            application.lose_connection()
            application.recover()
        accepted.append(number not in skipped and attempt(number, call))
    return Outcome(accepted, application.read_data())


def compare(kind: Any, url: str, sequence: Sequence) -> str:
    """Return how the participant differs from plain transactions, or ""."""

    def run(how: Any, *arguments: Any) -> Outcome:
        with closing(kind(url, sequence.features)) as application:
            outcome: Outcome = how(application, sequence.calls, *arguments)
            return outcome

    def run_in_new_thread(how: Any, *arguments: Any) -> Outcome:
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(run, how, *arguments).result()

    try:
        found = run_in_new_thread(_run_in_participant)
    except raftcoord.RaftcoordError as error:
        return f"the participant fails: {error}"
    refused = {
        number
        for number, call in enumerate(sequence.calls)
        if call.action in kind.MAY_BE_REFUSED and not found.accepted[number]
    }
    plain = run_in_new_thread(_run_plainly, refused)
    return "" if found == plain else f"participant: {found}\n  plain:       {plain}"


def find_differences(kind: Any, url: str, seeds: range) -> Iterator[str]:
    for seed in seeds:
        sequence = generate(kind, seed)
        if difference := compare(kind, url, sequence):
            yield f"seed {seed}: {sequence}\n  {difference}"


@contextmanager
def _new_database(name: str) -> Iterator[str]:
    with ExitStack() as stack:
        if name == "sqlite":
            yield f"sqlite:///{stack.enter_context(tempfile.TemporaryDirectory())}/shop.db"
        else:
            server = DatabaseServer(name)
            stack.callback(server.stop)
            server.start()
            yield server.create_database("shop")


def main() -> int:
    applications = import_module(
        "tests.participants.sqlalchemy.sequences_sqlalchemy"
    ).APPLICATIONS  # it imports this module
    parser = argparse.ArgumentParser(description="Compare sequences of requests with plain transactions.")
    parser.add_argument("stack", choices=applications)
    parser.add_argument("databases", nargs="+", choices=["sqlite", "postgresql", "mariadb", "mysql"])
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=100, help="the number of sequences")
    parser.add_argument("--show", type=int, default=3, help="how many differences to print for each database")
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)  # the functions fail on purpose
    kind = applications[options.stack]
    print(f"raftcoord from {Path(raftcoord.__file__).parent}")
    status = 0
    for name in options.databases:
        with _new_database(name) as url:
            differences = list(find_differences(kind, url, range(options.seed, options.seed + options.count)))
        print(f"{name}: {len(differences)} of {options.count} sequences differ")
        for each in differences[: options.show]:
            print(each)
        status |= bool(differences)
    return status


if __name__ == "__main__":
    sys.exit(main())
