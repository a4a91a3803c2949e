"""Participants and saga steps give the votes and rows of one plain transaction per request, alone and in groups."""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from raftcoord._internal.env import wall_ms
from raftcoord.databases import drivers
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Abort, Commit, Prepare, Request
from raftcoord.participants.steps import DatabaseStep
from raftcoord.types import TxId, Vote, VoteKind
from tests.databases.banks import new_database
from tests.judges.differential.participant_programs import Program, programs, run

LISTED = {each.__name__: title for each in programs if (title := each.differs or each.differs_if_shared)}
LISTED["tests/participants/sql/test_groups.py"] = "Participants: deadlocks"  # it needs two instances
LISTED["tests/judges/participants/generated/judge.py"] = "Participants: a commit after a rollback"
LISTED |= {
    f"tests/participants/sql/orm/cases.py: {title}": f"Participants: {title}"
    for title in (
        "another alias or session",
        "SQLAlchemy's commit",
        "one transaction for the whole session",
        "a row as the result",
        "a failing on_commit hook",
        "a rollback without an exception",
        "a refused login",
    )
}
LISTED |= {
    f"tests/participants/sqlalchemy/test_async_sessions.py: {title}": f"Participants: {title}"
    for title in ("a cancelled query", "a task that outlives its function")
}
LISTED["tests/participants/sqlalchemy/test_scoped_sessions.py"] = (
    "Participants: a scoped session outside the transaction"
)
CANCELLED = 3
"""The position of the request whose transaction aborts after a yes."""


class Participant(DatabaseParticipant):
    program: Program

    def reserve(self, connection: Any, number: int) -> Any:
        return self.program.reserve(connection, number)

    def confirm(self, connection: Any, number: int) -> None:
        self.program.confirm(connection, number)

    def cancel(self, connection: Any, number: int) -> None:
        self.program.cancel(connection, number)


class Step(DatabaseStep):
    program: Program

    def do(self, connection: Any, number: int) -> Any:
        return self.program.reserve(connection, number)

    def undo(self, connection: Any, number: int, result: Any) -> None:
        self.program.cancel(connection, number)


def run_plain(base: type, program: Program, url: str) -> str:
    """Run each function in its own transaction, and return the votes."""

    def succeeds(function: Callable[[Any, int], Any], number: int) -> bool:
        run(connection, "BEGIN")
        try:
            function(connection, number)
            connection.commit()
        except Exception:
            connection.rollback()
            return False
        return True

    with closing(drivers.connect(url)) as session:
        connection = session.connection
        if program.configure:
            program.configure(connection)
        votes = "".join("y" if succeeds(program.reserve, number) else "n" for number in program.payloads)
        for position, number in enumerate(program.payloads):
            if votes[position] == "y" and position == CANCELLED:
                assert succeeds(program.cancel, number)
            elif votes[position] == "y" and base is Participant:
                assert succeeds(program.confirm, number)
    return votes


def run_participant(base: type, program: Program, url: str, *, in_groups: bool, **declared: bool) -> str:
    """Run the functions through raftcoord, and return the votes. "?" stands for a request that got none."""

    def send(requests: Sequence[Request]) -> list[object]:
        batches = [requests] if in_groups else [[each] for each in requests]
        replies = {}
        for batch in batches:
            replies |= {request.txid: reply for request, reply in thread.submit(participant.run, batch).result()}
        return [replies.get(each.txid, "postponed") for each in requests]

    kind = type("Tested", (base,), {"program": program, **declared})
    options = {"configure": program.configure} if program.configure else {}
    # As under ``serve``, the requests do not run on the constructor's connection.
    with closing(kind("tested", url, **options)) as participant, ThreadPoolExecutor(1) as thread:
        prepares = [Prepare(TxId.new(), number, wall_ms() + 60_000) for number in program.payloads]
        votes = "".join(map(letter_of, send(prepares)))
        send(
            [
                Commit(each.txid) if votes[position] == "y" and position != CANCELLED else Abort(each.txid)
                for position, each in enumerate(prepares)
                if votes[position] != "n"
            ]
        )
    return votes


def letter_of(reply: object) -> str:
    if not isinstance(reply, Vote):
        return "?"
    return "y" if reply.kind is VoteKind.YES else "n"


@pytest.fixture(scope="module")
def databases() -> dict[str, str]:
    """The URL of one database per server, because creating a database takes longer than a program."""
    return {}


@pytest.fixture
def empty_urls(kind: str, databases: dict[str, str], request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """An endless series of URLs. Each leads to an empty database, until the next one is taken."""

    def empty_database() -> str:
        if kind == "postgresql":
            statements = ["DROP SCHEMA IF EXISTS public, odd, even CASCADE", "CREATE SCHEMA public"]
            statements.append("GRANT USAGE ON SCHEMA public TO PUBLIC")
        else:
            statements = ["DROP TABLE IF EXISTS legs, entries"]
        with closing(drivers.connect(databases[kind])) as session:
            for sql in statements:
                run(session.connection, sql)
        return databases[kind]

    if kind == "sqlite":
        return (f"sqlite:///{tmp_path}/{number}.db?mode=rwc" for number in count())
    if kind not in databases:
        databases[kind] = request.getfixturevalue(kind).create_database(new_database())
    return iter(empty_database, None)


@pytest.mark.parametrize("base", [Participant, Step])
@pytest.mark.parametrize(("kind", "program"), [(kind, each) for each in programs for kind in each.databases])
def test_votes_and_rows_equal_those_of_plain_transactions(
    kind: str, program: type[Program], base: type, empty_urls: Iterator[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def observe(runner: Callable[[type, Program, str], str]) -> tuple[str, object]:
        url = next(empty_urls)
        instance = program()
        with closing(drivers.connect(url)) as observer:
            for sql in program.tables:
                run(observer.connection, sql)
            instance.start_observing(observer.connection)
            return runner(base, instance, url), instance.observe(observer.connection)

    monkeypatch.setattr("raftcoord.participants.sql.requests.GROUP_COMMIT_S", 60.0)  # a busy machine ends groups early
    plain = observe(run_plain)
    assert plain[0] == program.votes

    lone = observe(partial(run_participant, in_groups=False))
    assert (lone != plain) == bool(program.differs), (lone, plain)

    separate = observe(partial(run_participant, in_groups=True))
    shared = observe(partial(run_participant, in_groups=True, share_transactions=True))
    assert separate == lone
    assert (shared != lone) == bool(program.differs_if_shared), (shared, lone)
