"""Prints each pair of things whose second differs from the same thing in a new process, or whose first is not freed.

    python -m tests.judges.in_a_row.harness APPLICATION URL common|all

A thing is a transaction, job or command. Add one in ``list_things``, and it is paired with the others.
"""

import gc
import logging
import multiprocessing
import os
import queue
import signal
import sys
import threading
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

import psycopg
from django.db import transaction

import raftcoord
from raftcoord import limits
from raftcoord.steps.jobs import runner
from tests.judges.in_a_row import applications
from tests.support.until import until

USER: Final = ContextVar("user", default="nobody")
ENDS: Final = {"succeeds": None, "fails": ValueError, "is interrupted": KeyboardInterrupt, "exits": SystemExit}
SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

app: applications.Driver
planned: dict[str, str] = {}
"""How each job's first try ends. Its later tries do nothing."""
seen: queue.SimpleQueue[Any] = queue.SimpleQueue()
started: list[str] = []
alive: WeakKeyDictionary[Local, int] = WeakKeyDictionary()
"""The position of the thing that created each object."""


class Local:
    """An object that a thing's context refers to, and so does the traceback of its error."""


LOCAL: Final = ContextVar[Local]("local")


def finish(end: str) -> None:
    alive[local := Local()] = len(started) - 1
    LOCAL.set(local)
    if error := ENDS[end]:
        raise error


@contextmanager
def observe_job() -> Iterator[None]:
    found = USER.get(), app.thread_state()
    USER.set("the user of a job")
    try:
        yield
    finally:
        seen.put(found)


def act(plan: str) -> None:
    if end := planned.pop(plan, None):
        with observe_job():
            if end == "leaves its block open":
                transaction.atomic().__enter__()
                end = "fails"
            app.write_in_job(partial(finish, end))


async def act_async(plan: str) -> None:
    if end := planned.pop(plan, None):
        with observe_job():
            await app.write_in_async_job(partial(finish, end))


def act_as(kind: str, plan: str) -> Any:
    if "worker" in kind and threading.current_thread() is threading.main_thread():
        raise ConnectionError
    return (act_async if "async" in kind else act)(plan)


@raftcoord.task
def mail(key: str, kind: str, plan: str) -> Any:
    return act_as(kind, plan)


@raftcoord.step
def charge(key: str, kind: str, plan: str) -> list[str]:
    if "lookup" in kind:
        raise ConnectionError
    return [kind, plan]


@charge.undo
def refund(key: str, result: list[str]) -> Any:
    return act_as(*result)


@charge.lookup
def find(key: str, kind: str, plan: str) -> list[str]:
    act_as(kind, plan)
    return ["", key]


def run_transaction(has_extras: bool, end: str) -> None:
    def work(tx: Any, execute: Callable[[str], Any]) -> None:
        execute(applications.NOTE.format("order"))
        execute("SET LOCAL statement_timeout = 54321")
        if has_extras:
            tx.step(charge, "", "")
            tx.after_commit(mail, "", "")
        if end == "fails in SQL":
            execute("SELECT 1 / 0")
        elif end == "fails at commit":
            execute("INSERT INTO notes VALUES ('twin', 1), ('twin', 1)")
        elif end == "rolls back and writes":
            tx.rollback()
            execute(applications.NOTE.format("failure"))
        else:
            finish(end)

    app.transact(work, str(uuid.uuid4()) if has_extras else None)


def run_plain_session(end: str) -> Any:
    def work(owner: Any, execute: Callable[[str], Any]) -> None:
        execute(applications.NOTE.format("order"))
        owner.after_commit(mail, "task", plan)
        finish(end)

    assert isinstance(app, applications.Alchemy | applications.Flask)
    planned[plan := str(uuid.uuid4())] = "succeeds"
    app.transact_plainly(work)
    return seen.get(timeout=30)


def run_job(kind: str, end: str) -> Any:
    def work(tx: Any, execute: Callable[[str], Any]) -> None:
        execute(applications.NOTE.format("order"))
        if "task" in kind:
            tx.after_commit(mail, kind, plan)
        else:
            tx.step(charge, kind, plan)
            raise ValueError

    planned[plan := str(uuid.uuid4())] = end
    with suppress(ValueError, ConnectionError, KeyboardInterrupt, SystemExit):
        app.transact(work, None)
    return seen.get(timeout=30)


def run_command(line: str) -> None:
    assert isinstance(app, applications.Django)
    app.run_command(*line.split())


def list_things(name: str) -> dict[str, Callable[[], Any]]:
    things: dict[str, Callable[[], Any]] = {"plain write succeeds": lambda: app.write_without_raftcoord()}
    for end in (*ENDS, "fails in SQL", "fails at commit"):
        things[f"transaction {end}"] = partial(run_transaction, False, end)
        things[f"order {end}"] = partial(run_transaction, True, end)
    for kind in ("task", "async task", "undo", "async undo", "worker's undo", "worker's async undo", "worker's lookup"):
        for end in ("succeeds", "fails") if "async" in kind else ("succeeds", "fails", "is interrupted"):
            things[f"{kind} {end}"] = partial(run_job, kind, end)
    if name in ("Alchemy", "Flask"):
        things |= {f"plain session {end}": partial(run_plain_session, end) for end in ENDS}
    if name == "Flask":
        things["order rolls back and writes"] = partial(run_transaction, True, "rolls back and writes")
    if name == "Django":
        things["command succeeds"] = partial(run_command, "raftcoord_worker --once")
        things["command fails"] = partial(run_command, "raftcoord_worker --once missing_module")
        things["task leaves its block open"] = partial(run_job, "task", "leaves its block open")
        things["migration"] = partial(run_command, "migrate")
    return things


def observe(thing: Callable[[], Any], admin: psycopg.Connection[Any]) -> dict[str, Any]:
    try:
        result, error = thing(), None
    except queue.Empty:
        raise
    except BaseException as raised:
        result, error = None, type(raised).__name__
    busy = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND state LIKE 'idle in trans%'"
    is_idle = False
    with suppress(AssertionError):
        is_idle = until(lambda: not admin.execute(busy).fetchall(), seconds=5)
    return {
        "result": result,
        "error": error,
        "idle": is_idle,
        "rows": sorted(admin.execute("DELETE FROM notes RETURNING note")),
        "state": app.state(),
        "user": USER.get(),
        "handlers": [signal.getsignal(number) is signal.default_int_handler for number in SIGNALS],
    }


def run_in_order(name: str, url: str, titles: list[str]) -> list[dict[str, Any]]:
    global app
    gc.freeze()  # makes collections fast
    for number in SIGNALS:
        signal.signal(number, signal.default_int_handler)
    USER.set("the user of the request")
    app, things = getattr(applications, name)(url), list_things(name)
    with psycopg.connect(url, autocommit=True) as admin:
        observed = []
        for title in titles:
            started.append(title)
            observed.append(observe(things[title], admin))
    LOCAL.set(Local())
    with suppress(AssertionError):  # a worker may still be finishing
        until(lambda: not list_kept(), seconds=5)
    kept = list_kept()
    return [found | {"first is freed": position - 1 not in kept} for position, found in enumerate(observed)]


def list_kept() -> set[int]:
    """Return the positions of the things whose objects are in memory, except the last thing."""
    gc.collect()
    return set(alive.values()) - {len(started) - 1}


def main(name: str, url: str, width: str) -> None:
    def in_new_process(*titles: str) -> list[dict[str, Any]]:
        with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
            return pool.submit(run_in_order, name, url, list(titles)).result()

    os.environ["RAFTCOORD_URL"] = "none"
    logging.disable()
    vars(limits)["JOB_RETRY_MS_MIN"], vars(runner)["_POLL_S"] = 10, 0.05
    with psycopg.connect(url) as admin:
        admin.execute("CREATE TABLE notes (note text, id int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
    firsts = list(list_things(name))
    seconds = [each for each in firsts if each.endswith("succeeds")]
    if width == "common":
        seconds = ["order succeeds", "plain session succeeds" if name == "Flask" else "task succeeds"]
    for second in seconds:
        (alone,) = in_new_process(second)
        if alone["error"] or not alone["idle"]:
            print(f"{second}, alone: {alone}")
        # The pairs share a process to save time, so only the first difference is sure to name its cause.
        observed = in_new_process(*(each for first in firsts for each in (first, second)))
        for first, found in zip(firsts, observed[1::2], strict=True):
            if differences := {what: (found[what], alone[what]) for what in alone if found[what] != alone[what]}:
                print(f"{first}, then {second}: {differences}")
    print(len(firsts) * len(seconds), "pairs", file=sys.stderr)


if __name__ == "__main__":
    main(*sys.argv[1:])
