"""One small service in each ORM, with the same operations on a table of items."""

import json
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from raftcoord.participants.database import DatabaseParticipant
from tests.participants import seat_participant

SETUP = "RAFTCOORD_TEST_ORM"
"""The environment variable with the JSON list [ORM, URL, variant]."""
POOLER_PORT = "RAFTCOORD_TEST_POOLER_PORT"
"""The environment variable with the port through which the ORM connects, in the variant "pooler"."""

_SQLALCHEMY_DRIVERS = {
    **{name: name for name in ("psycopg", "psycopg2", "pg8000", "asyncmy")},
    "mysqlclient": "mysqldb",
    "mariadb": "mariadbconnector",
    "mysql-connector": "mysqlconnector",
    "mysql-connector-pure": "mysqlconnector",
}
"""The variants that select another driver than the stack's default."""


class DjangoService:
    def __init__(self, url: str, variant: str) -> None:
        import django
        import pymysql
        from django.conf import settings

        if variant != "mysqlclient":
            pymysql.install_as_MySQLdb()
        if variant == "psycopg2":
            sys.modules["psycopg"] = None  # type: ignore[assignment]
        self._variant = variant
        settings.configure(DATABASES={"default": self._describe(url)})
        django.setup()
        from django.db import IntegrityError, models, transaction

        class Item(models.Model):
            amount = models.IntegerField()

            class Meta:
                app_label = "shop"
                db_table = "items"

        self.item = Item
        self.violation = IntegrityError
        self._transaction = transaction

    def _describe(self, url: str) -> dict[str, Any]:
        parts = urlsplit(url)
        engine = {"sqlite": "sqlite3", "mariadb": "mysql"}.get(parts.scheme, parts.scheme)
        options = {
            "pool": {"pool": {"min_size": 1, "max_size": 4, "timeout": 10}},
            "repeatable read": {"isolation_level": 3 if engine == "postgresql" else "repeatable read"},
            "mysql-connector": {"use_pure": False},
            "mysql-connector-pure": {"use_pure": True},
        }
        is_connector = self._variant.startswith("mysql-connector")
        return {
            "ENGINE": "mysql.connector.django" if is_connector else f"django.db.backends.{engine}",
            "NAME": parts.path[1:],
            "USER": parts.username or "",
            "HOST": parts.hostname or "",
            "PORT": os.environ.get(POOLER_PORT) or parts.port or "",
            "OPTIONS": options.get(self._variant, {}),
        }

    def make_adapter(self, url: str, alias: str = "default") -> Any:
        from django.db import connections

        from raftcoord.participants.django import DjangoDatabase

        connections.settings.setdefault(alias, dict(connections.settings["default"]))
        connections[alias].close()
        if self._variant == "pool":
            connections[alias].close_pool()
        connections[alias].settings_dict.update(self._describe(url))
        return DjangoDatabase(alias)

    def adapt(self, kind: type) -> type:
        return kind

    def run_plainly(self, function: Callable[[Any], object]) -> None:
        with self.plain_transaction() as db:
            function(db)

    @contextmanager
    def plain_transaction(self) -> Iterator[Any]:
        from django.db import connection

        connection.close()
        with self._transaction.atomic():
            yield connection

    @contextmanager
    def savepoint(self, db: Any) -> Iterator[None]:
        with self._transaction.atomic():
            yield

    def run(self, db: Any, sql: str) -> list[Any]:
        with db.cursor() as cursor:
            cursor.execute(sql)
            return list(cursor.fetchall()) if cursor.description else []

    def add(self, db: Any, number: int) -> None:
        self.item.objects.using(db.alias).create(id=number, amount=0)

    def increase(self, db: Any, number: int) -> None:
        item = self.item.objects.using(db.alias).select_for_update().get(id=number)
        item.amount += 1
        item.save()

    def stream(self, db: Any) -> list[int]:
        return [each.id for each in self.item.objects.select_for_update().order_by("id").iterator()]

    def after_commit(self, db: Any, hook: Callable[[], object]) -> None:
        self._transaction.on_commit(hook)

    @contextmanager
    def on_insert(self, receiver: Callable[[Any], object]) -> Iterator[None]:
        from django.db import connection, models

        def receive(**_: Any) -> None:
            receiver(connection)

        models.signals.post_save.connect(receive, self.item)
        yield
        models.signals.post_save.disconnect(receive, self.item)


class SqlAlchemyService:
    def __init__(self, url: str, variant: str, stack: str = "sqlalchemy") -> None:
        import sqlalchemy

        from tests.participants.sqlalchemy.stacks import STACKS

        self.stack = STACKS[stack]()
        self.adapt = self.stack.adapt
        self.run_plainly = self.stack.run_plainly

        class Item(self.stack.base):  # type: ignore[name-defined,misc]
            __tablename__ = "items"
            id = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)
            amount = sqlalchemy.Column(sqlalchemy.Integer)

        self.item = Item
        self.violation = sqlalchemy.exc.IntegrityError
        self._variant = variant
        self._sa = sqlalchemy

    def make_adapter(self, url: str, alias: str = "") -> Any:
        options: dict[str, Any] = {"isolation_level": "REPEATABLE READ"} if self._variant == "repeatable read" else {}
        if self._variant == "pooler":
            options = {"connect_args": {"port": os.environ[POOLER_PORT], "prepare_threshold": None}}
        elif self._variant.startswith("mysql-connector"):
            options = {"connect_args": {"use_pure": self._variant == "mysql-connector-pure"}}
        self.stack.connect(url, _SQLALCHEMY_DRIVERS.get(self._variant, ""), **options)
        self.engine = self.stack.engine
        if url.startswith("sqlite"):  # SQLAlchemy's recipe, without which a plain savepoint can commit
            self._sa.event.listen(self.engine, "connect", lambda driver, _: setattr(driver, "isolation_level", None))
            self._sa.event.listen(self.engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
            self.engine.update_execution_options(raftcoord_connect_early=True)
        return self.stack.make_adapter()

    def savepoint(self, db: Any) -> Any:
        return db.begin_nested()

    def run(self, db: Any, sql: str) -> list[Any]:
        result = db.execute(self._sa.text(sql))
        return [tuple(row) for row in result] if result.returns_rows else []

    def add(self, db: Any, number: int) -> None:
        db.add(item := self.item(id=number, amount=0))
        db.flush()
        db.expunge(item)

    def increase(self, db: Any, number: int) -> None:
        if hasattr(self.item, "query"):  # only Flask-SQLAlchemy's models have it
            item = self.item.query.filter_by(id=number).with_for_update().one()
        else:
            item = db.get(self.item, number, with_for_update=True)
        item.amount += 1  # this stays unflushed

    def stream(self, db: Any) -> list[int]:
        query = self._sa.select(self.item).order_by(self.item.id).with_for_update().execution_options(yield_per=1)
        return [each.id for each in db.scalars(query)]

    @contextmanager
    def on_insert(self, receiver: Callable[[Any], object]) -> Iterator[None]:
        def receive(mapper: Any, connection: Any, item: Any) -> None:
            receiver(connection)

        self._sa.event.listen(self.item, "after_insert", receive)
        yield
        self._sa.event.remove(self.item, "after_insert", receive)


def create_service(orm: str, url: str, variant: str) -> Any:
    """``orm`` is "django", or a key of ``stacks.STACKS``."""
    return DjangoService(url, variant) if orm == "django" else SqlAlchemyService(url, variant, orm)


@cache
def get_service() -> Any:
    return create_service(*json.loads(os.environ[SETUP]))


class Items(DatabaseParticipant):
    """A participant for the conformance checks. An item is held with an amount of 0, and sold with 1."""

    schema = ("CREATE TABLE IF NOT EXISTS items (id INTEGER PRIMARY KEY, amount INTEGER)",)

    def reserve(self, db: Any, payload: Any) -> None:
        get_service().add(db, payload["item"])

    def confirm(self, db: Any, payload: Any) -> None:
        get_service().increase(db, payload["item"])

    def cancel(self, db: Any, payload: Any) -> None:
        get_service().run(db, f"DELETE FROM items WHERE id = {payload['item']}")


def make(directory: Path) -> Items:
    url = seat_participant.url_in(directory)
    service = get_service()
    items: Items = service.adapt(Items)("items", service.make_adapter(url, alias=directory.name))
    items.url = url  # type: ignore[attr-defined]
    return items
