"""Performs the actions of generated programs through an ORM."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from tests.participants.generated.actions import Database
from tests.participants.orm.services import DjangoService


class _RollBack(Exception):
    pass


class OrmDatabase(Database):
    def connect_through(self, service: Any) -> None:
        """Make the participants use this service's ORM."""
        self._service = service
        self.target = service.make_adapter(self.url.removesuffix("?mode=rwc"))  # the file exists by now

    def _run(self, connection: Any, sql: str) -> list[Any]:
        return self._service.run(connection, sql)

    def get_driver(self, connection: Any) -> Any:
        if isinstance(self._service, DjangoService):
            return connection.connection
        return connection.connection().connection.dbapi_connection

    @contextmanager
    def _savepoint(self, connection: Any, depth: int, *, is_kept: bool) -> Iterator[None]:
        with suppress(_RollBack), self._service.savepoint(connection):
            yield
            if not is_kept:
                raise _RollBack

    def _reconnect(self, connection: Any) -> None:
        """Do what the ORM's users do to continue after a lost connection."""
        if isinstance(self._service, DjangoService):
            connection.close_if_unusable_or_obsolete()
        else:
            connection.rollback()
