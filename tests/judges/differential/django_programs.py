"""Small programs that each use one feature from Django's documentation. django_runner.py runs them.

``@run.block`` calls a function in an outermost block at once. ``run.atomic`` is the ``atomic`` under test, and
``transaction.atomic`` is always Django's.
"""

import asyncio
import functools
import logging
import sqlite3
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from typing import Any, Final
from unittest import mock

import django
from asgiref.sync import sync_to_async
from django.db import DatabaseError, IntegrityError, connection, connections, models, transaction
from django.db.backends.signals import connection_created
from django.db.models import Count, F, Sum, signals
from django.db.models.functions import ExtractHour, Upper
from django.test import TestCase
from django.utils import timezone

from tests.judges.differential.django_runner import HostRun as Run
from tests.judges.differential.django_runner import backend, in_other_thread

Program = Callable[[Run], None]

PROGRAMS: Final[dict[str, tuple[Program, tuple[str, ...]]]] = {}
"""Each program and the vendors that have its feature, keyed by name."""


def program_for(*vendors: str) -> Callable[[Program], Program]:
    return lambda function: PROGRAMS.setdefault(function.__name__, (function, vendors))[0]


program = program_for("postgresql", "mysql", "sqlite")
on_servers = program_for("postgresql", "mysql")
on_postgresql = program_for("postgresql")


class Author(models.Model):
    name = models.CharField(max_length=20, unique=True)
    points = models.IntegerField(default=0)

    class Meta:
        db_table = "author"
        ordering = ("id",)

    def __repr__(self) -> str:
        return f"{self.pk} {self.name} {self.points}"


class Book(models.Model):
    author = models.ForeignKey(Author, models.CASCADE)
    price = models.DecimalField(max_digits=6, decimal_places=2, null=True)
    at = models.DateTimeField(null=True)
    details = models.JSONField(null=True)
    cover = models.BinaryField(null=True)
    readers = models.ManyToManyField(Author, related_name="read", db_table="reader")

    class Meta:
        db_table = "book"


_TABLES: Final = ("reader", "book", "author")
authors = Author.objects


def sql(text: str, values: Any = None, using: str = "default") -> list[Any]:
    with connections[using].cursor() as cursor:
        cursor.execute(text, values)
        return list(cursor.fetchall()) if cursor.description else []


def create_tables() -> None:
    with connection.schema_editor() as editor:
        editor.create_model(Author)
        editor.create_model(Book)
    sql("CREATE TABLE stock (name varchar(20))", using="stock")
    _ = connection.features.supports_json_field, connection.features.can_introspect_json_field  # they run queries
    if connection.vendor == "postgresql":
        for schema in ("acme", "bolt"):
            sql(f"CREATE SCHEMA {schema}; CREATE VIEW {schema}.tenant AS SELECT '{schema}'::text")


def reset_tables() -> None:
    """Leave the authors ann and bob, and restart the ids."""
    sql("DELETE FROM stock", using="stock")
    for table in _TABLES:
        sql(f"DELETE FROM {table}")
        sql(
            {
                "postgresql": f"SELECT setval('{table}_id_seq', 1, false)",
                "mysql": f"ALTER TABLE {table} AUTO_INCREMENT = 1",
                "sqlite": f"DELETE FROM sqlite_sequence WHERE name = '{table}'",
            }[connection.vendor]
        )
    sql("INSERT INTO author (name, points) VALUES ('ann', 1), ('bob', 2)")


def read_tables() -> list[Any]:
    books = sql("SELECT id, author_id, price, at, details FROM book ORDER BY id")
    second = sql("SELECT * FROM stock WHERE name = 'second'", using="stock")
    return [sql("SELECT * FROM author ORDER BY id"), books, sql("SELECT * FROM reader ORDER BY id"), second]


def add(name: str) -> int:
    return int(authors.create(name=name).pk)


def hook(run: Run, name: str, **options: Any) -> None:
    transaction.on_commit(lambda: run.see(name, connection.in_atomic_block, authors.count()), **options)


def throw(error: type[BaseException] = KeyError) -> None:
    raise error


# -- transactions -----------------------------------------------------------------------------------------------------


@program
def commit(run: Run) -> None:
    run.block(lambda: [add("cy"), run.mark(), add("di")])


@program
def exception(run: Run) -> None:
    run.block(lambda: [add("cy"), run.mark(), throw()])
    run.see(add("di"))


@program
def read_only(run: Run) -> None:
    run.block(lambda: [authors.count(), run.mark(), authors.count()])


@program
def empty_block(run: Run) -> None:
    run.block(run.mark)


@program
def keyboard_interrupt(run: Run) -> None:
    with suppress(KeyboardInterrupt):
        run.block(lambda: [add("cy"), run.mark(), throw(KeyboardInterrupt)])


@program
def with_statement(run: Run) -> None:
    with run.catch(), run.atomic():
        throw(add("cy") and KeyError)
    with run.atomic():
        run.see(add("di"))
    run.block(run.mark)


@program
def writes_are_invisible_before_commit(run: Run) -> None:
    run.block(lambda: [add("cy"), run.mark(), in_other_thread(authors.count)])
    run.see(in_other_thread(authors.count))


@program
def connection_state(run: Run) -> None:
    def state() -> list[Any]:
        return [transaction.get_autocommit(), transaction.get_rollback(), len(connection.atomic_blocks)]

    @run.block
    def _() -> None:
        run.see(state(), run.mark(), state())
        with run.atomic():
            run.see(state(), len(connection.savepoint_ids))


@program
def manual_control_is_forbidden(run: Run) -> None:
    @run.block
    def _() -> None:
        run.see(add("cy"), run.mark())
        for call in (transaction.commit, transaction.rollback, lambda: transaction.set_autocommit(True)):
            with run.catch():
                call()


@program
def block_in_manual_transaction(run: Run) -> None:
    transaction.set_autocommit(False)
    add("cy")
    with run.catch(), run.atomic():
        throw(add("di") and KeyError)
    transaction.commit()
    transaction.set_autocommit(True)
    run.block(run.mark)


@program
def block_in_django_block(run: Run) -> None:
    with transaction.atomic():
        add("cy")
        with run.catch(), run.atomic():
            throw(add("di") and KeyError)
    run.block(run.mark)


@program
def durable(run: Run) -> None:
    def body() -> None:
        run.see(add("cy"), run.mark())
        for block in (run.atomic, transaction.atomic):
            with run.catch(), block(durable=True):
                add("di")

    run.block(body, durable=True)


@program
def close_in_block(run: Run) -> None:
    run.block(lambda: [add("cy"), run.mark(), connection.close()])


@on_postgresql
def lost_connection(run: Run) -> None:
    @run.block
    def _() -> None:
        run.see(add("cy"), run.mark())
        sql("SELECT pg_terminate_backend(pg_backend_pid())")

    run.see(add("di"))


@program
def new_connection(run: Run) -> None:
    def receiver(connection: Any, **_: Any) -> None:
        run.see(connection.alias, connection.in_atomic_block)

    connection.close()
    connection_created.connect(receiver)
    run.block(lambda: [connection_created.disconnect(receiver), add("cy"), run.mark()])


# -- savepoints -------------------------------------------------------------------------------------------------------


def nest(run: Run, block: Callable[..., Any]) -> None:
    @run.block
    def _() -> None:
        with block():
            run.see(add("cy"), run.mark(), hook(run, "kept"))
            with run.catch(), block():
                run.see(add("di"), hook(run, "dropped"))
                with block():
                    run.see(add("ed"), hook(run, "dropped too"))
                throw()
        run.see(add("fay"), hook(run, "last"))


@program
def nested_blocks(run: Run) -> None:
    nest(run, run.atomic)


@program
def nested_django_blocks(run: Run) -> None:
    nest(run, transaction.atomic)


@program
def mixed_blocks(run: Run) -> None:
    blocks = iter((transaction.atomic, run.atomic, transaction.atomic))
    nest(run, lambda: next(blocks)())


@program
def nested_block_on_other_database(run: Run) -> None:
    with run.catch(), run.atomic(), run.atomic("stock"):
        add("cy")
    run.block(run.mark)


@program
def recursive_decorator(run: Run) -> None:
    @run.atomic()
    def descend(depth: int) -> None:
        add(f"level {depth}")
        with run.catch():
            descend(depth - 1) if depth else None
        if depth == 1:
            throw()

    run.block(lambda: [run.mark(), descend(3)])


@program
def integrity_error_in_nested_block(run: Run) -> None:
    @run.block
    def _() -> int:
        run.mark()
        with run.catch(), run.atomic():
            run.see(add("cy"), add("ann"))
        return add("di")


@program
def nested_block_without_savepoint(run: Run) -> None:
    @run.block
    def _() -> int:
        run.mark()
        with run.atomic():
            with run.catch(), run.atomic(savepoint=False):
                throw(add("cy") and KeyError)
            with run.catch():
                authors.count()
        return add("di")


@program
def manual_savepoints(run: Run) -> None:
    @run.block
    def _() -> None:
        kept = transaction.savepoint()
        run.see(add("cy"), run.mark())
        transaction.savepoint_commit(kept)
        undone = transaction.savepoint()
        for name in ("di", "ed"):
            add(name)
            transaction.savepoint_rollback(undone)
        transaction.clean_savepoints()
        with run.atomic():
            add("fay")


@program
def recovery_with_set_rollback(run: Run) -> None:
    @run.block
    def _() -> int:
        run.mark()
        sid = transaction.savepoint()
        with run.catch():
            add("ann")
        run.see(transaction.get_rollback())
        transaction.set_rollback(False)
        transaction.savepoint_rollback(sid)
        return add("cy")


@program
def set_rollback_in_nested_block(run: Run) -> None:
    @run.block
    def _() -> int:
        run.mark()
        with run.atomic():
            run.see(add("cy"), hook(run, "dropped"), transaction.set_rollback(True))
        return add("di")


@program
def set_rollback(run: Run) -> None:
    with run.catch(), run.atomic():
        run.see(add("cy"), transaction.set_rollback(True))
    run.block(run.mark)


@program
def query_in_broken_transaction(run: Run) -> None:
    @run.block
    def _() -> int:
        run.see(add("cy"), run.mark())
        with run.catch():
            add("ann")
        return int(authors.count())


@program
def swallowed_error(run: Run) -> None:
    with run.catch(), run.atomic(), suppress(IntegrityError):
        run.see(add("cy"), add("ann"))
    run.block(run.mark)


@program
def swallowed_raw_error_in_nested_block(run: Run) -> None:
    @run.block
    def _() -> int:
        run.mark()
        with run.catch(), run.atomic(), suppress(DatabaseError):
            run.see(add("cy"), hook(run, "hook"), sql("SELECT missing FROM author"))
        return add("di")


# -- on_commit --------------------------------------------------------------------------------------------------------


@program
def hooks_run_in_order(run: Run) -> None:
    run.block(lambda: [hook(run, "first"), add("cy"), run.mark(), hook(run, "second")])


@program
def hooks_are_dropped_by_rollback(run: Run) -> None:
    run.block(lambda: [hook(run, "dropped"), run.mark(), throw()])
    run.block(lambda: add("cy"))


@program
def arguments_of_hook_are_not_formatted(run: Run) -> None:
    """The repr of a QuerySet or a model can run queries."""
    formatted: list[bool] = []

    class Argument:
        def __repr__(self) -> str:
            formatted.append(True)
            return "argument"

    run.block(lambda: [transaction.on_commit(partial(id, Argument()), robust=True), run.mark()])
    run.see(formatted)


@program
def robust_hook(run: Run) -> None:
    failing = partial(throw) if django.VERSION >= (6, 1) else throw  # Django 5.2 cannot log a hook without a name
    with TestCase().assertLogs("django.db.backends.base", logging.ERROR) as logs:
        run.block(lambda: [transaction.on_commit(failing, robust=True), run.mark(), hook(run, "runs")])
    run.see(["throw" in each.getMessage() for each in logs.records])


@program
def failing_hook(run: Run) -> None:
    with run.catch(), run.atomic():
        run.see(add("cy"), transaction.on_commit(throw), hook(run, "skipped"))
    run.block(run.mark)


@program
def failing_hook_of_decorated_function(run: Run) -> None:
    run.block(lambda: [add("cy"), run.mark(), transaction.on_commit(throw)])


@program
def hook_with_transaction(run: Run) -> None:
    def later() -> None:
        with run.atomic():
            run.see(add("di"), hook(run, "inner"))

    run.block(lambda: [transaction.on_commit(later), run.mark(), hook(run, "outer")])


@program
def hook_sees_commit(run: Run) -> None:
    run.block(lambda: [add("cy"), run.mark(), transaction.on_commit(lambda: run.see(in_other_thread(authors.count)))])


# -- constraints, locks and isolation ---------------------------------------------------------------------------------


@program
def unique_violation(run: Run) -> None:
    run.block(lambda: [add("cy"), run.mark(), add("ann")])


@program
def foreign_key_violation(run: Run) -> None:
    run.block(lambda: [run.mark(), hook(run, "dropped"), Book.objects.create(author_id=99).pk])
    run.see(add("cy"))


@program_for("postgresql", "sqlite")
def foreign_key_repaired_before_commit(run: Run) -> None:
    run.block(lambda: [Book.objects.create(author_id=9).pk, run.mark(), authors.create(id=9, name="cy").pk])


@program_for("postgresql", "sqlite")
def check_constraints(run: Run) -> None:
    run.block(lambda: [Book.objects.create(author_id=9).pk, run.mark(), connection.check_constraints(["book"])])


@on_servers
def select_for_update(run: Run) -> None:
    def compete() -> None:
        with transaction.atomic():
            run.see(list(authors.select_for_update(skip_locked=True)))
        with run.catch(), transaction.atomic():
            authors.select_for_update(nowait=True).get(pk=1)

    run.block(lambda: [authors.select_for_update().get(pk=1).name, run.mark(), in_other_thread(compete)])
    in_other_thread(compete)


def read_twice(run: Run) -> list[Any]:
    first = authors.get(pk=1).points
    run.mark()
    in_other_thread(lambda: authors.filter(pk=1).update(points=F("points") + 1))
    return [first, authors.get(pk=1).points]


@on_servers
def default_isolation(run: Run) -> None:
    run.block(lambda: read_twice(run))


@on_servers
def isolation_level_argument(run: Run) -> None:
    run.block(lambda: read_twice(run), isolation_level="repeatable read")
    run.block(lambda: read_twice(run))


@on_servers
def isolation_level_in_options(run: Run) -> None:
    level = 3 if connection.vendor == "postgresql" else "repeatable read"
    with mock.patch.dict(connection.settings_dict["OPTIONS"], isolation_level=level):
        connection.close()
        run.block(lambda: read_twice(run))
    connection.close()


@on_servers
def set_transaction_statement(run: Run) -> None:
    run.block(lambda: [sql("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"), read_twice(run)])


@program_for("mysql")
def set_session_isolation_in_block(run: Run) -> None:
    run.block(lambda: [sql("SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ"), read_twice(run)])
    sql("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")


def write_skew() -> None:
    """Make PostgreSQL reject this transaction at its next write or its commit."""

    def compete() -> None:
        with transaction.atomic():
            sql("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
            add(f"other {authors.count()}")

    add(f"own {authors.count()}")
    in_other_thread(compete)


@on_postgresql
def serialization_failure_at_commit(run: Run) -> None:
    run.block(lambda: [run.mark(), write_skew()], isolation_level="serializable")


@on_postgresql
def serialization_failure_before_mark(run: Run) -> None:
    run.block(lambda: [write_skew(), run.see("before"), run.mark(), run.see("after")], isolation_level="serializable")


@on_servers
def snapshot_begins_with_first_query(run: Run) -> None:
    def body() -> list[Any]:
        in_other_thread(lambda: authors.update(points=7))
        return [authors.get(pk=1).points, run.mark()]

    run.block(body, isolation_level="repeatable read")


@on_postgresql
def concurrent_update(run: Run) -> None:
    run.block(lambda: [read_twice(run), authors.update(points=7)], isolation_level="repeatable read")


# -- the ORM ----------------------------------------------------------------------------------------------------------


@program
def update_and_delete_counts(run: Run) -> None:
    @run.block
    def _() -> None:
        Book.objects.create(author_id=1).readers.add(1, 2)
        run.see(authors.update(points=F("points") + 1), run.mark(), authors.filter(pk=9).update(points=0))
        run.see(authors.update(points=F("points")), authors.filter(pk=1).delete())


@program
def get_or_create(run: Run) -> None:
    @run.block
    def _() -> None:
        run.see(authors.get_or_create(name="ann"), authors.get_or_create(name="cy"), run.mark())
        run.see(authors.update_or_create(name="bob", defaults={"points": 9}))
        with run.catch():
            authors.get_or_create(name="ann", points=5)


@program
def bulk_operations(run: Run) -> None:
    @run.block
    def _() -> None:
        run.see(authors.bulk_create([Author(name="cy"), Author(name="di")], batch_size=1), run.mark())
        run.see(authors.bulk_create([Author(name="ann"), Author(name="ed")], ignore_conflicts=True))
        target = ["name"] if connection.features.supports_update_conflicts_with_target else None
        changed = [Author(name="bob", points=8)]
        run.see(authors.bulk_create(changed, update_conflicts=True, update_fields=["points"], unique_fields=target))
        run.see(authors.bulk_update([Author(pk=1, points=5), Author(pk=99, points=5)], ["points"]))


@program
def field_types(run: Run) -> None:
    @run.block
    def _() -> None:
        at = datetime(2020, 1, 2, 3, 4, 5, 6, UTC)
        Book.objects.create(author_id=1, price=Decimal("9.50"), at=at, details={"é": [1, "%s"]}, cover=b"\0\xff")
        run.mark()
        book = Book.objects.get(details__has_key="é")
        run.see(book.price, book.at, book.details, bytes(book.cover))
        with timezone.override("UTC"):
            run.see(Book.objects.values_list(ExtractHour("at"), Upper("author__name")).get())


@program
def relations_and_aggregates(run: Run) -> None:
    @run.block
    def _() -> None:
        book = Book.objects.create(author_id=1, price=2)
        run.see(book.readers.set([1, 2]), run.mark(), book.readers.remove(1))
        run.see([list(each.readers.all()) for each in Book.objects.prefetch_related("readers")])
        run.see(authors.aggregate(Sum("book__price"), Count("read")))


@program
def model_signals(run: Run) -> None:
    def receiver(name: str, **_: Any) -> None:
        run.see(name, connection.in_atomic_block)
        hook(run, f"after {name}")

    with ExitStack() as stack:
        for name in ("pre_save", "post_save", "pre_delete", "post_delete", "m2m_changed"):
            getattr(signals, name).connect(connected := functools.partial(receiver, name))
            stack.callback(getattr(signals, name).disconnect, connected)
        run.block(lambda: [Book.objects.create(author_id=1).readers.add(2), run.mark(), authors.all().delete()[0]])


@program
def iterator_in_block(run: Run) -> None:
    @run.block
    def _() -> None:
        for author in authors.iterator(chunk_size=1):
            run.see(author, run.mark(), Book.objects.create(author=author).pk)


@program
def iterator_around_blocks(run: Run) -> None:
    for author in authors.iterator(chunk_size=1):
        run.block(lambda author=author: [Book.objects.create(author=author).pk, run.mark()])


@program
def iterator_after_block(run: Run) -> None:
    rows = authors.iterator(chunk_size=1)
    run.block(lambda: [next(rows).name, run.mark()])
    with run.catch():
        run.see(list(rows))


@program
def unfinished_iterator(run: Run) -> None:
    run.block(lambda: [add("cy"), next(authors.iterator(chunk_size=1)).name, run.mark()])


# -- raw SQL ----------------------------------------------------------------------------------------------------------


@program
def raw_cursor(run: Run) -> None:
    @run.block
    def _() -> None:
        with connection.cursor() as cursor:
            cursor.execute("SELECT name, '5%%' AS share FROM author WHERE id > %(id)s ORDER BY id", {"id": 0})
            run.see(cursor.fetchone(), run.mark(), list(cursor.fetchmany(5)), [each[0] for each in cursor.description])
            cursor.execute("UPDATE author SET points = 5")
            run.see(run.mark(), cursor.rowcount, list(authors.raw("SELECT * FROM author WHERE id = %s", [1])))


@program
def executemany(run: Run) -> None:
    @run.block
    def _() -> None:
        with connection.cursor() as cursor:
            cursor.executemany("INSERT INTO author (name, points) VALUES (%s, 0)", iter([["cy"], ["di"]]))
            run.see(run.mark(), cursor.rowcount)
            cursor.executemany("DELETE FROM author WHERE id = %s", [])
            run.see(cursor.rowcount)


@program
def cursor_from_before_block(run: Run) -> None:
    with connection.cursor() as cursor:
        run.block(lambda: [run.mark(), cursor.execute("UPDATE author SET points = 5") and None])


@program
def cursor_after_block(run: Run) -> None:
    cursors = []
    run.block(lambda: [cursors.append(connection.cursor()), run.mark()])
    with run.catch(), cursors[0] as cursor:
        cursor.execute("UPDATE author SET points = 5")


@program
def cursor_array_size(run: Run) -> None:
    @run.block
    def _() -> None:
        with connection.cursor() as cursor:
            cursor.cursor.arraysize = 2
            cursor.execute("SELECT 1 UNION SELECT 2 UNION SELECT 3")
            run.see(run.mark(), len(cursor.fetchmany()))


@program_for("sqlite")
def connection_text_factory(run: Run) -> None:
    @run.block
    def _() -> None:
        connection.connection.text_factory = bytes
        run.see(sql("SELECT 'tea'"))
        connection.connection.text_factory = str
        run.mark()


@program_for("mysql", "sqlite")
def last_insert_id(run: Run) -> None:
    @run.block
    def _() -> None:
        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO author (name, points) VALUES ('cy', 0)")
            function = "last_insert_rowid" if connection.vendor == "sqlite" else "LAST_INSERT_ID"
            run.see(run.mark(), cursor.lastrowid, sql(f"SELECT {function}()"))


@program_for("postgresql", "sqlite")
def schema_change(run: Run) -> None:
    run.block(lambda: [run.mark(), sql("CREATE TABLE note (id integer)")])
    run.see("note" in connection.introspection.table_names(), sql("DROP TABLE IF EXISTS note"))


@program
def introspection(run: Run) -> None:
    @run.block
    def _() -> None:
        run.mark()
        with connection.cursor() as cursor:
            run.see([each.name for each in connection.introspection.get_table_description(cursor, "author")])
            run.see(connection.introspection.get_relations(cursor, "book"), connection.is_usable())


@on_postgresql
def local_settings(run: Run) -> None:
    show = functools.partial(sql, "SELECT current_setting('work_mem'), current_setting('TimeZone')")
    run.block(lambda: [sql("SET LOCAL work_mem = '7MB'; SET LOCAL TIME ZONE 'Japan'"), run.mark(), str(show())])
    run.see(show())


@on_postgresql
def advisory_lock(run: Run) -> None:
    is_free = functools.partial(in_other_thread, lambda: sql("SELECT pg_try_advisory_xact_lock(7)")[0][0])
    run.block(lambda: [len(sql("SELECT pg_advisory_xact_lock(7)")), run.mark(), is_free()])
    run.see(is_free())


@on_postgresql
def callproc(run: Run) -> None:
    @run.block
    def _() -> None:
        with connection.cursor() as cursor:
            cursor.callproc("lower", ["ANN"])
            run.see(run.mark(), cursor.fetchall())


# -- instrumentation and backends -------------------------------------------------------------------------------------


def wrap_statements(run: Run) -> Any:
    def wrapper(execute: Callable[..., Any], text: str, *rest: Any) -> Any:
        run.see(text.split()[0])
        return execute(text, *rest)

    return connection.execute_wrapper(wrapper)


@program
def execute_wrapper(run: Run) -> None:
    @run.block
    def _() -> None:
        with wrap_statements(run):
            run.see(add("cy"), run.mark(), authors.get_or_create(name="di"))


@program
def execute_wrapper_around_block(run: Run) -> None:
    with wrap_statements(run):
        run.block(lambda: [add("cy"), run.mark()])


@program
def assert_num_queries(run: Run) -> None:
    with run.catch(), TestCase().assertNumQueries(5), run.atomic(), run.atomic():
        add("cy")
    run.block(run.mark)


@program
def debug_logging(run: Run) -> None:
    with TestCase().assertLogs("django.db.backends", logging.DEBUG) as logs:
        run.block(lambda: [add("cy"), run.mark()])
    run.see([record.sql.split()[0] for record in logs.records if record.alias == "default"])


@program
def patched_connection(run: Run) -> None:
    with ExitStack() as stack:
        names, wrapper = ("commit", "rollback", "savepoint", "set_rollback", "close"), connections["default"]
        spies = [stack.enter_context(mock.patch.object(wrapper, name, wraps=getattr(wrapper, name))) for name in names]
        run.block(lambda: [authors.get_or_create(name="cy")[1], run.mark(), transaction.set_rollback(False)])
        run.block(throw)
        run.see([spy.call_count for spy in spies], [getattr(wrapper, name) for name in names] == spies)


@program
def backend_writes_before_commit(run: Run) -> None:
    def commit(original: Callable[[], None]) -> None:
        run.see(add("audit"), in_other_thread(authors.count))
        original()
        run.see(in_other_thread(authors.count))

    with backend(commit=commit):
        run.block(lambda: [add("cy"), run.mark()])


@program
def backend_refuses_commit(run: Run) -> None:
    with backend(commit=lambda original: throw(DatabaseError)):
        run.block(lambda: [add("cy"), hook(run, "dropped"), run.mark()])


def switch_tenants(run: Run, work: Callable[[Callable[[], None]], None]) -> None:
    """Run ``work`` with a backend that caches the search_path until a rollback, and observe the tenant after it."""
    cache: set[str] = set()

    def use(schema: str) -> None:
        if schema not in cache:
            sql(f"SET search_path = {schema}, public")
            cache.add(schema)

    def forget(original: Callable[..., None], *args: Any) -> None:
        original(*args)
        cache.clear()

    use("acme")
    with backend(rollback=forget, savepoint_rollback=forget):
        work(lambda: use("bolt") or run.see(sql("TABLE tenant")))
    use("bolt")
    run.see(sql("TABLE tenant"), sql("RESET search_path"))


@on_postgresql
def tenant_after_rollback(run: Run) -> None:
    switch_tenants(run, lambda use: run.block(lambda: [run.mark(), use(), throw()]))


@on_postgresql
def tenant_after_read_only_commit(run: Run) -> None:
    switch_tenants(run, lambda use: run.block(lambda: [run.mark(), use()]))


@on_postgresql
def tenant_after_failed_commit(run: Run) -> None:
    switch_tenants(run, lambda use: run.block(lambda: [run.mark(), use(), Book.objects.create(author_id=99).pk]))


@on_postgresql
def tenant_after_savepoint_rollback(run: Run) -> None:
    def body(use: Callable[[], None]) -> None:
        run.mark()
        with run.catch(), run.atomic():
            run.see(use(), throw())
        use()

    switch_tenants(run, lambda use: run.block(lambda: body(use)))


# -- asynchronous code ------------------------------------------------------------------------------------------------


@program
def async_queries(run: Run) -> None:
    @run.block
    async def _() -> int:
        run.see(await authors.acreate(name="cy"), await run.amark(), await authors.aget_or_create(name="di"))
        await sync_to_async(hook)(run, "hook")
        run.see(await asyncio.gather(authors.acount(), authors.aupdate(points=3)))
        return int((await authors.filter(pk=1).adelete())[0])


@program
def async_exception(run: Run) -> None:
    @run.block
    async def _() -> None:
        run.see(await authors.acreate(name="cy"), await run.amark(), await authors.acreate(name="ann"))


@program
def async_iterator(run: Run) -> None:
    @run.block
    async def _() -> None:
        async for author in authors.aiterator(chunk_size=1):
            run.see(author, await run.amark())


@program
def async_foreign_key_violation(run: Run) -> None:
    @run.block
    async def _() -> None:
        run.see(await run.amark(), (await Book.objects.acreate(author_id=99)).pk)


@program
def async_nested_block(run: Run) -> None:
    @sync_to_async
    def fail() -> None:
        with run.catch(), run.atomic():
            run.see(add("cy"), throw())

    @run.block
    async def _() -> int:
        run.see(await run.amark(), await fail())
        return int(await authors.acount())


# -- code before and after the block -----------------------------------------------------------------------------------


@program
def writes_around_failed_block(run: Run) -> None:
    add("cy")
    run.block(lambda: [add("di"), hook(run, "inside"), run.mark(), throw()])
    run.see(hook(run, "after"), authors.update(points=7), in_other_thread(lambda: list(authors.all())))


@program
def decorator_writes_before_failed_view(run: Run) -> None:
    run.request(lambda: [run.mark(), throw()], lambda view: [add("cy"), view()])
    run.see(authors.count())


@program
def decorator_fails_after_view(run: Run) -> None:
    run.request(lambda: [run.mark(), add("di")], lambda view: [add("cy"), view(), throw()])
    run.see(authors.count())


@program
def decorator_catches_error_of_view(run: Run) -> None:
    def decorator(view: Callable[[], object]) -> None:
        add("cy")
        run.mark()
        with run.catch():
            view()
        add("ed")

    run.request(lambda: [add("di"), throw()], decorator)
    run.see(authors.count())


@program_for("sqlite")
def writer_during_reading_block(run: Run) -> None:
    def take_write_lock() -> None:
        with closing(sqlite3.connect(connection.settings_dict["NAME"], timeout=0)) as other, run.catch():
            other.execute("BEGIN IMMEDIATE")

    run.block(lambda: [authors.count(), take_write_lock(), run.mark()])
