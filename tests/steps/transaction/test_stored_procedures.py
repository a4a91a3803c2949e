"""A task can follow a stored procedure whose status is still unread."""

from importlib import import_module
from typing import Any
from urllib.parse import urlsplit

import pytest

import raftcoord
from raftcoord import testing
from tests.support.new_process import NewProcess


@raftcoord.task(name="mail-after-procedure")
def mail(key: str) -> None:
    pass


async def call_procedures(url: str, shapes: list[list[str]]) -> list[Any]:
    """Return the rows that each shape has read, or its error."""

    async def work(tx: Any) -> list[int]:
        await tx.enlist(db, "shop")
        async with db.cursor(getattr(import_module(f"{driver}.cursors"), kind)) as cursor:
            await cursor.execute("CALL place()")
            rows = list(await cursor.fetchall())
            await tx.after_commit(mail)
            await tx.after_commit(mail)
            while await cursor.nextset():
                rows += await cursor.fetchall()
            await cursor.execute("SELECT 9")
            return [number for (number,) in (*rows, *await cursor.fetchall())]

    found: list[Any] = []
    at = urlsplit(url)
    with testing.cluster({"shop": url}) as cluster:
        async with cluster.async_client() as client:
            for shape in shapes:
                driver, kind, body = shape
                db = await import_module(driver).connect(
                    host=at.hostname, port=at.port, user=at.username, db=at.path[1:]
                )
                await (await db.cursor().__aenter__()).execute(f"CREATE OR REPLACE PROCEDURE place() BEGIN {body}; END")
                try:
                    found.append(await client.run(work, key=str(len(found))))
                except Exception as error:
                    found.append("Aborted" if isinstance(error, raftcoord.Aborted) else type(error).__name__)
                db.close()
    return found


@pytest.mark.slow("it starts two programs")
def test_task_follows_fully_read_procedure(in_new_process: NewProcess, mariadb: Any) -> None:
    shapes = [["asyncmy", kind, "SELECT 1"] for kind in ("Cursor", "SSCursor")]
    assert in_new_process(call_procedures, mariadb, shapes) == [[1, 9]] * 2
    assert in_new_process(call_procedures, mariadb, [["aiomysql", "Cursor", "SELECT 1"]]) == [[1, 9]]


@pytest.mark.slow("it starts a program with a cluster")
def test_later_rows_and_errors_are_not_lost(in_new_process: NewProcess, mariadb: Any) -> None:
    shapes = [["asyncmy", kind, "SELECT 1; SELECT 2"] for kind in ("Cursor", "SSCursor")]
    shapes.append(["asyncmy", "Cursor", "SELECT 1; SIGNAL SQLSTATE '45000'"])
    assert in_new_process(call_procedures, mariadb, shapes) == [[1, 2, 9], "LocalProtocolError", "Aborted"]
