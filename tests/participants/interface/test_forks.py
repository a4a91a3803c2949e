"""A SQLite participant that is created before a fork keeps the commits that its child acknowledges."""

import multiprocessing
import os
import sqlite3
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord.errors import ConfigError
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.types import TxId
from tests.support.new_process import NewProcess

FORK = multiprocessing.get_context("fork")
URL = "sqlite:///bob.db"


class Account(DatabaseParticipant):
    schema = ("CREATE TABLE IF NOT EXISTS account AS SELECT 0 AS cents",)

    def reserve(self, db: Any, cents: int) -> None:
        pass

    def confirm(self, db: Any, cents: int) -> None:
        db.execute("UPDATE account SET cents = cents + ?", [cents])

    cancel = reserve


def deposit(participant: Any, payload: Any = 1) -> None:
    txid = TxId.new()
    participant.prepare(txid, payload)
    participant.commit(txid)


def read_balance(path: str = "bob.db") -> int:
    with closing(sqlite3.connect(path)) as db:
        return db.execute("SELECT cents FROM account").fetchone()[0]


def in_thread(function: Callable[..., Any], *arguments: Any) -> Any:
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(function, *arguments).result()


def in_child(function: Callable[..., Any] | None = None, *arguments: Any) -> None:
    child = FORK.Process(target=function, args=arguments)
    child.start()
    child.join()
    assert child.exitcode == 0


def deposit_twice_in_child(creator: str, parent: str) -> int:
    """Return the balance after the child's crash. The parent acts between the deposits."""

    def serve() -> None:
        with ThreadPoolExecutor(1) as thread:
            while theirs.recv():
                theirs.send(thread.submit(deposit, account).result())

    def request_deposit() -> None:
        ours.send(True)
        assert ours.poll(60)
        ours.recv()

    account = Account("bob", URL) if creator == "forking thread" else in_thread(Account, "bob", URL)
    ours, theirs = FORK.Pipe()
    child = FORK.Process(target=serve, daemon=True)
    child.start()
    request_deposit()
    if parent == "closes":
        account.close()
    else:
        deposit(account)
    request_deposit()
    child.kill()
    child.join()
    return read_balance()


def fork_during_requests() -> list[int]:
    class Forking(Account):
        calls = 0

        def confirm(self, db: Any, cents: int) -> None:
            self.calls += 1
            in_child()
            thread = threading.Thread(target=in_child)
            thread.start()
            thread.join()
            super().confirm(db, cents)

    account = Forking("bob", URL)
    deposit(account)
    return [account.calls, read_balance()]


def close_inherited_connection_late(cause: str) -> int:
    """Return the balance after the parent's crash. A child only runs an exit handler, after that crash.

    ``cause`` is the event that makes the parent reconnect while that child is alive.
    """

    def close_later(account: Account) -> None:
        theirs.recv()
        account.close()
        theirs.send(True)

    class Forking(Account):
        def reserve(self, db: Any, cents: int) -> None:
            if cents == 1:
                in_thread(FORK.Process(target=close_later, args=[self]).start)
            elif cents == 2:
                raise KeyboardInterrupt

    def serve_and_crash() -> None:
        account = Forking("bob", URL)
        in_child()
        deposit(account, 1)
        if cause == "fork":
            in_child()
        else:
            with pytest.raises(KeyboardInterrupt):
                deposit(account, 2)
        deposit(account, 10)
        os._exit(0)

    ours, theirs = FORK.Pipe()
    in_child(serve_and_crash)
    ours.send(True)
    assert ours.poll(60)
    return read_balance()


def fork_and_change_directory() -> int:
    Path("50%41 #?é/reports").mkdir(parents=True)
    os.chdir("50%41 #?é")
    account = Account("bob", f"{URL}?timeout=3")
    in_child()
    os.chdir("reports")
    deposit(account)
    return read_balance("../bob.db")


def fork_and_rename_directory() -> int:
    Path("app").mkdir()
    os.chdir("app")
    account = Account("bob", URL)
    in_child()
    Path("../app").rename("../renamed")
    in_thread(deposit, account)
    return read_balance()


def count_refusals(story: str) -> int:
    """Return how many of a child's two requests are refused."""

    def try_twice(function: Callable[..., Any], *arguments: Any) -> None:
        for _ in range(2):
            try:
                function(*arguments)
            except ConfigError as error:
                with Path("log").open("a") as log:
                    print(error, file=log)

    Path("log").touch()
    payload = [{"op": "set", "key": "bob", "amount": 1}]
    if story == "inherited bank":
        in_child(try_twice, deposit, SqliteParticipant("bank.db"), payload)
    elif story == "inherited connection":
        account = Account("bob", URL)
        account._sessions.retry(lambda _: in_child(try_twice, in_thread, deposit, account))
        assert read_balance() == 0
    elif story == "new participant":
        account = Account("bob", URL)
        account._sessions.retry(lambda _: in_child(try_twice, Account, "bob", URL))
    elif story == "later fork":
        account = Account("bob", URL)
        account._sessions.retry(lambda _: in_child())
        in_child(try_twice, deposit, account)
    else:
        SqliteParticipant("bank.db").close()
        in_child(lambda: deposit(SqliteParticipant("bank.db"), payload))
        in_child(try_twice, deposit, Account("bob", URL))
    return Path("log").read_text().count("after the fork")


@pytest.mark.parametrize("creator", ["forking thread", "another thread"])
def test_commits_of_the_child_survive_its_crash(in_new_process: NewProcess, creator: str) -> None:
    assert in_new_process(deposit_twice_in_child, creator, "closes") == 2


def test_parent_can_keep_using_its_participant(in_new_process: NewProcess) -> None:
    assert in_new_process(deposit_twice_in_child, "forking thread", "deposits") == 3
    assert in_new_process(fork_during_requests) == [1, 1]
    assert in_new_process(fork_and_change_directory) == 1
    assert in_new_process(fork_and_rename_directory) == 1


def test_commits_of_the_parent_survive_the_exit_of_a_child_after_another_fork(in_new_process: NewProcess) -> None:
    assert in_new_process(close_inherited_connection_late, "fork") == 11


def test_commits_of_the_parent_survive_the_exit_of_a_child_after_an_error(in_new_process: NewProcess) -> None:
    assert in_new_process(close_inherited_connection_late, "error") == 11


@pytest.mark.parametrize("story", ["inherited bank", "inherited connection", "new participant"])
def test_child_refuses_a_file_that_was_open(in_new_process: NewProcess, story: str) -> None:
    assert in_new_process(count_refusals, story) == 2


@pytest.mark.parametrize("story", ["later fork", "safe"])
def test_child_uses_a_file_that_was_idle_or_closed(in_new_process: NewProcess, story: str) -> None:
    assert in_new_process(count_refusals, story) == 0
