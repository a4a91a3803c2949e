"""The relay stores why messages wait, for health reports."""

from contextlib import closing
from pathlib import Path

import pytest

from raftcoord.databases.session import execute
from raftcoord.limits import REASON_LENGTH_MAX, OutboxBounds
from raftcoord.outbox import last_errors, put
from raftcoord.outbox.messages import find_outbox_table
from tests.outbox.programs import made, program
from tests.outbox.targets import Remembering, relaying, speaking
from tests.support.until import until

SOON = OutboxBounds(retry_ms_min=1, retry_ms_max=2, error_write_ms=1, error_refresh_ms=1, report_ms=1)


@pytest.mark.parametrize("kind", ["sqlite", "postgresql", "mariadb", pytest.param("mysql", marks=pytest.mark.nightly)])
def test_error_is_stored_until_target_recovers(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    url, target = made(request, kind, tmp_path), Remembering()
    target.refuses = lambda message: "it's down\nat https://bob:s3/cret@shop.example/hook?t=s3cret " + "ä" * 600
    with speaking(url) as other, closing(program(url)) as connection:
        execute(other, f"DROP TABLE {find_outbox_table(other)}_errors")  # as in an earlier release
        assert last_errors.read(other) == {}
        put(connection, "orders", "alice", 1)
        connection.commit()
        with relaying(url, target, bounds=SOON):
            first = until(lambda: last_errors.read(other)["orders"])
            assert first.text == "it's down\\nat https://*** ".ljust(REASON_LENGTH_MAX - 4, "ä") + " ..."
            target.refuses = lambda message: ""
            until(lambda: last_errors.read(other) == {})


def test_error_writes_are_rate_limited(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    writer = last_errors.ErrorWriter("orders", OutboxBounds())
    with speaking(made(request, "sqlite", tmp_path)) as session:
        for now, text, is_written in (
            (0, "a", True),
            (1, "b", False),
            (4, "b", True),
            (8, "b", False),
            (15, "b", True),
        ):
            execute(session, "UPDATE rc_outbox_errors SET at_ms = 0")
            writer.update(session, text, now)
            assert bool(last_errors.read(session)["orders"].at_ms) is is_written, now
        last_errors.ErrorWriter("orders", OutboxBounds()).update(session, "", 0)
        assert last_errors.read(session) == {}, "the next relay deletes the row"


def test_relay_without_error_table_warns_once(
    request: pytest.FixtureRequest, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    url, target, answers = made(request, "postgresql", tmp_path), Remembering(), iter(["down"] * 2)
    user = url.rpartition("/")[2]
    target.refuses = lambda message: next(answers, "")
    with speaking(url) as other, closing(program(url)) as connection:
        execute(other, "DROP TABLE raftcoord.rc_outbox_errors", f"CREATE ROLE {user} LOGIN")
        execute(other, f"GRANT ALL ON ALL TABLES IN SCHEMA raftcoord TO {user}")
        put(connection, "orders", "alice", 1)
        connection.commit()
        with relaying(url.replace("postgres@", f"{user}@"), target, bounds=SOON):
            until(lambda: target.taken)
    assert caplog.text.count("cannot store its last error") == 1
