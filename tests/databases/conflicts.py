"""Makes a transaction lose a real conflict and a real deadlock."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from typing import Any

from raftcoord.databases import drivers
from raftcoord.databases.protocols import Statement
from tests.support.until import until

SPEND = "UPDATE accounts SET amount = amount - 1 WHERE name = 'alice'"
_TOUCH = "UPDATE accounts SET amount = amount WHERE name = 'alice'"


class Rival(ExitStack):
    """Another user of a bank. Attempts must use REPEATABLE READ."""

    def __init__(self, url: str) -> None:
        super().__init__()
        self.attempts = 0
        self._is_pg = url.startswith("postgresql")
        self._own, self._watcher = (self.enter_context(closing(drivers.connect(url))) for _ in range(2))
        self._thread = self.enter_context(ThreadPoolExecutor(1))

    def _run(self, *statements: str) -> None:
        for sql in statements:
            self._own.execute(Statement(sql))

    def _find_waiting(self) -> list[Any]:
        sql = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
        return self._watcher.execute(Statement(sql, reads=True)).rows

    def statements(self) -> Iterator[str]:
        """Yield an attempt's SQL. The first has a conflict, the second a deadlock, and the third succeeds."""
        self.attempts += 1
        if self.attempts == 1 and self._is_pg:
            yield "SELECT 1 FROM accounts"
            self._run(_TOUCH)
        elif self.attempts == 1:
            self._run("BEGIN", _TOUCH)
            yield "SELECT 1 FROM accounts FOR UPDATE NOWAIT"
        elif self.attempts == 2:
            # InnoDB rolls back the smaller transaction, and PostgreSQL the one that checks first.
            self._run("BEGIN", "INSERT INTO accounts VALUES " + ", ".join(f"('{n}', 0)" for n in range(50)))
            yield SPEND
            self._thread.submit(self._run, *["SET deadlock_timeout = '1min'"] * self._is_pg, _TOUCH, "ROLLBACK")
            if self._is_pg:
                until(self._find_waiting)
                yield "SET LOCAL deadlock_timeout = 1"
            yield "INSERT INTO accounts VALUES ('0', 0)"
        yield SPEND
