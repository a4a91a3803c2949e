"""An interrupted block leaves nothing behind for later work."""

import asyncio
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import anyio
import django
import psycopg
import pytest
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection
from django.db.backends.signals import connection_created

from raftcoord import testing
from tests.support.new_process import NewProcess

pytestmark = pytest.mark.slow("it starts two programs")


def run_with_time_limit(work: Callable[[], object], caller: str) -> None:
    """Raise an exception, as a signal handler can, when a function whose name is ``caller`` calls another."""

    def profile(frame: Any, event: str, _: object) -> None:
        if event == "call" and frame.f_back.f_code.co_qualname == caller:
            raise TimeoutError

    with suppress(TimeoutError):
        sys.setprofile(profile)
        work()
    sys.setprofile(None)


def work_after_interruptions(url: str, is_in_body: bool) -> dict[str, bool]:
    """Interrupt each block in its body, or else as it starts or ends. Return whether the later state is right."""
    from raftcoord.django import atomic

    given = psycopg.conninfo.conninfo_to_dict(url)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": given.pop("dbname"), "OPTIONS": given}
    settings.configure(DATABASES={"default": database}, RAFTCOORD={"URL": "none", "WORKER": False})
    django.setup()

    def write(name: str, to: Any = connection) -> None:
        to.cursor().execute("INSERT INTO accounts VALUES (%s, 0)", [name])

    def is_stored(name: str) -> bool:
        with psycopg.connect(url) as other:
            return bool(other.execute("SELECT 1 FROM accounts WHERE name = %s", [name]).fetchone())

    def body() -> None:
        if is_in_body:
            raise TimeoutError

    async def cancel_and_write() -> None:
        loop = asyncio.get_running_loop()

        async def cancel() -> None:
            scope.cancel()
            for _ in range(10):  # anyio repeats the cancellation in each round
                await asyncio.sleep(0)

        def connect_slowly(**_: object) -> None:
            if not is_in_body:
                asyncio.run_coroutine_threadsafe(cancel(), loop).result()

        connection_created.connect(connect_slowly)
        with anyio.CancelScope() as scope:
            async with atomic():
                await cancel()
        await sync_to_async(write)("cancelled")
        connection_created.disconnect(connect_slowly)

    def hold_lock() -> None:
        with client.lock("stock"):
            body()

    def write_half() -> None:
        with client.transaction() as tx:
            write("half", tx.enlist(own, "shop"))
            body()

    with testing.cluster({"shop": url}) as cluster, psycopg.connect(url) as own:
        client = cluster.client()
        run_with_time_limit(hold_lock, "" if is_in_body else "Lock.__exit__")
        run_with_time_limit(write_half, "" if is_in_body else "Transaction.__exit__")
        own.commit()
        found = {"lock": not client.admin.held_locks().rows, "client": not is_stored("half")}
    asyncio.run(cancel_and_write())
    run_with_time_limit(atomic(body), "" if is_in_body else "Block.__exit__")
    atomic(write)("limited")
    return found | {name: is_stored(name) for name in ("cancelled", "limited")}


def test_interrupted_blocks_leave_nothing_behind(in_new_process: NewProcess, postgresql: Any) -> None:
    right = dict.fromkeys(("lock", "client", "cancelled", "limited"), True)
    assert in_new_process(work_after_interruptions, postgresql, False) == right
    assert in_new_process(work_after_interruptions, postgresql, True) == right
