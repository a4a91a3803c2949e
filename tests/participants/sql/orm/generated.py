"""Performs the actions of generated programs through an ORM."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from typing import Any

from tests.judges.participants.generated.actions import Database, RollBack
from tests.participants.sql.orm.services import DjangoService


class OrmDatabase(Database):
    def connect_through(self, service: Any) -> None:
        """Make the participants use this service's ORM."""
        self._service = service
        self.target = service.make_adapter(self.url.removesuffix("?mode=rwc"))  # the file exists by now

    def adapt(self, kind: type) -> type:
        adapted: type = self._service.adapt(kind)
        return adapted

    def _run(self, connection: Any, sql: str) -> list[Any]:
        return self._service.run(connection, sql)

    def get_driver(self, connection: Any) -> Any:
        if isinstance(self._service, DjangoService):
            return connection.connection
        return connection.connection().connection.driver_connection

    def _leave_cursor(self, connection: Any) -> None:
        if (loop := asyncio._get_running_loop()) is None:
            super()._leave_cursor(connection)
            return
        from sqlalchemy import text

        from tests.participants.sqlalchemy.stacks import run_in_loop

        # This is what AsyncSession.stream does.
        result = connection.execute(text("SELECT id FROM locks"), execution_options={"stream_results": True})
        self._unread_cursors.append(SimpleNamespace(close=lambda: run_in_loop(loop, result.close)))
        result.fetchone()

    @contextmanager
    def _savepoint(self, connection: Any, depth: int, *, is_kept: bool) -> Iterator[None]:
        with suppress(RollBack), self._service.savepoint(connection):
            yield
            if not is_kept:
                raise RollBack

    def _reconnect(self, connection: Any) -> None:
        """Do what the ORM's users do to continue after a lost connection."""
        if isinstance(self._service, DjangoService):
            connection.close_if_unusable_or_obsolete()
        else:
            connection.rollback()
