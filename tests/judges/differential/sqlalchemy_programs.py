"""Small SQLAlchemy programs, one for each feature in SQLAlchemy's documentation.

A program is a generator. Its transaction begins at the first ``yield`` and ends at the second. If the second ``yield``
has an exception as its value, the transaction's block raises it.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, NamedTuple

import sqlalchemy as sa
from sqlalchemy import event, exc, func, orm, select, text
from sqlalchemy.orm import Mapped, mapped_column
from sqlalchemy.util import await_only

from raftcoord import LocalProtocolError
from tests.databases.banks import Bank


class Base(orm.DeclarativeBase):
    pass


class Author(Base):
    __tablename__ = "authors"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(sa.String(20), unique=True)
    rank: Mapped[int] = mapped_column(server_default="3")
    books: Mapped[list[Book]] = orm.relationship(cascade="all, delete-orphan", order_by="Book.id")


class Book(Base):
    __tablename__ = "books"
    id: Mapped[int] = mapped_column(primary_key=True)
    author_id: Mapped[int] = mapped_column(sa.ForeignKey("authors.id"))
    title: Mapped[str] = mapped_column(sa.String(20))
    version: Mapped[int] = mapped_column()
    __mapper_args__ = {"version_id_col": version}  # noqa: RUF012


AUTHORS = Base.metadata.tables["authors"]


class User(Base):
    __table__ = AUTHORS


NAMES = select(Author.name).order_by(Author.id)
SERVERS = ("postgresql", "mariadb")
ISOLATION = {"postgresql": "SHOW transaction_isolation", "mariadb": "SELECT @@tx_isolation"}
TRANSACTION_EVENTS = ("begin", "commit", "rollback", "savepoint", "release_savepoint", "rollback_savepoint")
SESSION_EVENTS = (
    *("after_transaction_create", "after_transaction_end", "after_begin", "before_commit", "after_commit"),
    *("after_rollback", "after_soft_rollback", "before_flush", "after_flush", "after_flush_postexec"),
)
LIFECYCLE_EVENTS = (
    *("transient_to_pending", "pending_to_persistent", "pending_to_transient", "persistent_to_transient"),
    *("persistent_to_deleted", "deleted_to_detached", "deleted_to_persistent", "loaded_as_persistent"),
)


class Probe(ExitStack):
    """Gives a program its session, and records what the program observes. ``extra`` marks the middle of a program."""

    def __init__(self, outer: Any, engine: sa.Engine, bank: Bank, extra: Callable[[], object]) -> None:
        super().__init__()
        self.outer = outer
        """The AsyncSession, or the Session if the driver is synchronous."""
        self.session: orm.Session = getattr(outer, "sync_session", outer)
        self.engine, self.bank, self.extra = engine, bank, extra
        self.seen: list[Any] = []

    def see(self, *values: object) -> None:
        self.seen.extend(values)

    def sql(self, statement: str) -> Any:
        return self.session.execute(text(statement))

    def listen(self, target: Any, name: str, listener: Callable[..., Any]) -> None:
        event.listen(target, name, listener)
        self.callback(event.remove, target, name, listener)

    def record(self, target: Any, *names: str) -> None:
        for name in names:
            self.listen(target, name, lambda *_, name=name: self.see(name))

    def add(self, name: str) -> Author:
        self.session.add(author := Author(name=name))
        self.session.flush()
        return author

    def author(self, number: int) -> Author:
        return self.session.get_one(Author, number)

    def see_states(self, *objects: object) -> None:
        for state in (sa.inspect(each, raiseerr=True) for each in objects):
            names = ("transient", "pending", "persistent", "deleted", "detached", "expired")
            self.see([name for name in names if getattr(state, name)])

    @contextmanager
    def catch(self) -> Iterator[None]:
        """Record the public classes of an exception and of the driver's exception in it."""
        try:
            yield
        except LocalProtocolError:
            self.see("refused")
        except Exception as error:
            self.see(list_classes(type(error)), type(getattr(error, "orig", None)).__name__)


def list_classes(error: type[Exception]) -> list[str]:
    return sorted({kind.__name__ for kind in error.__mro__ if "raftcoord" not in kind.__module__})


Run = Iterator[Exception | None]


class Program(NamedTuple):
    function: Callable[[Probe], Run]
    databases: tuple[str, ...]
    needs_asyncio: bool
    session_options: dict[str, Any]


PROGRAMS: dict[str, Program] = {}


def program(*databases: str, needs_asyncio: bool = False, **options: Any) -> Callable[[Callable[[Probe], Run]], None]:
    def register(function: Callable[[Probe], Run]) -> None:
        PROGRAMS[function.__name__] = Program(function, databases or (*SERVERS, "sqlite"), needs_asyncio, options)

    return register


def _write_around_extra(p: Probe, error: Exception | None = None) -> Run:
    yield None
    p.add("first")
    p.extra()
    p.add("second")
    yield error


# -- events


@program()
def engine_events_of_commit(p: Probe) -> Run:
    p.record(p.engine, *TRANSACTION_EVENTS)
    yield from _write_around_extra(p)


@program()
def engine_events_of_rollback(p: Probe) -> Run:
    p.record(p.engine, *TRANSACTION_EVENTS)
    yield from _write_around_extra(p, ZeroDivisionError())


@program()
def two_phase_events(p: Probe) -> Run:
    p.record(p.engine, "begin_twophase", "prepare_twophase", "commit_twophase", "rollback_twophase")
    yield None
    p.add("new")
    p.extra()
    yield None


@program()
def connection_events(p: Probe) -> Run:
    yield None
    connection = p.session.connection()
    begun = connection.get_transaction()
    assert begun is not None
    p.record(connection, *TRANSACTION_EVENTS)
    p.extra()
    p.see(connection.get_transaction() is begun, begun.is_active, type(connection.get_transaction()).__name__)
    p.add("new")
    yield None
    p.see(begun.is_active, connection.closed)


@program()
def commit_listener_writes(p: Probe) -> Run:
    p.listen(p.engine, "commit", lambda connection: connection.execute(AUTHORS.insert().values(name="audit")))
    yield from _write_around_extra(p)


@program()
def commit_listener_raises(p: Probe) -> Run:
    p.listen(p.engine, "commit", lambda connection: 1 / 0)
    p.record(p.engine, "rollback")
    p.record(p.session, "after_commit", "after_rollback")
    yield from _write_around_extra(p)


@program()
def session_events_of_commit(p: Probe) -> Run:
    p.record(p.session, *SESSION_EVENTS)
    p.record(p.engine, "commit")
    yield from _write_around_extra(p)


@program()
def session_events_of_rollback(p: Probe) -> Run:
    p.record(p.session, *SESSION_EVENTS)
    p.record(p.engine, "rollback")
    yield from _write_around_extra(p, ZeroDivisionError())


@program()
def before_commit_adds_object(p: Probe) -> Run:
    p.listen(p.session, "before_commit", lambda session: session.merge(Author(id=77, name="late")))
    yield from _write_around_extra(p)


@program()
def after_commit_sees_rows(p: Probe) -> Run:
    p.listen(p.session, "after_commit", lambda _: p.see(p.bank.sql("SELECT count(*) FROM authors")))
    yield from _write_around_extra(p)


@program()
def after_begin_reads_tenant(p: Probe) -> Run:
    p.listen(p.session, "after_begin", lambda session, *_: p.see(session.info.get("tenant")))
    yield None
    p.session.info["tenant"] = "north"
    p.add("new")
    p.extra()
    yield None


@program()
def engine_begin_follows_first_statement(p: Probe) -> Run:
    p.record(p.engine, "begin")
    yield None
    p.see("started")
    p.add("new")
    p.extra()
    yield None


@program()
def pool_events(p: Probe) -> Run:
    p.record(p.engine, "connect", "checkout", "reset", "checkin", "invalidate", "close")
    yield from _write_around_extra(p)


@program()
def statement_events(p: Probe) -> Run:
    p.listen(p.engine, "before_cursor_execute", lambda *given: p.see(given[2]))
    p.listen(p.session, "do_orm_execute", lambda state: p.see(state.is_select))
    yield from _write_around_extra(p)


@program()
def mapper_events(p: Probe) -> Run:
    p.record(Author, "before_insert", "after_insert", "before_update", "after_update", "load", "expire")
    yield None
    p.author(1).rank = 9
    kept = p.add("new")
    p.extra()
    yield None
    p.see_states(kept)


@program()
def transaction_log(p: Probe) -> Run:
    class Recorder(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            if (words := record.getMessage().split())[0] in ("BEGIN", "COMMIT", "ROLLBACK"):
                p.see(words)

    logger = logging.getLogger("sqlalchemy.engine.Engine.orders")
    p.callback(logger.setLevel, logger.level)
    logger.setLevel(logging.INFO)
    logger.addHandler(handler := Recorder())
    p.callback(logger.removeHandler, handler)
    yield from _write_around_extra(p)


# -- objects


def _change_objects(p: Probe, error: Exception | None) -> Run:
    p.record(p.session, *LIFECYCLE_EVENTS)
    yield None
    changed, deleted = p.author(1), p.author(2)
    changed.rank = 8
    p.session.delete(deleted)
    new = p.add("new")
    p.extra()
    p.see_states(changed, deleted, new)
    p.see(p.author(1) is changed, len(p.session.identity_map))
    yield error
    p.see_states(changed, deleted, new)
    p.see(p.session.in_transaction(), p.session.is_active, len(p.session.identity_map), changed.rank)


@program()
def states_after_commit(p: Probe) -> Run:
    yield from _change_objects(p, None)


@program()
def states_after_rollback(p: Probe) -> Run:
    yield from _change_objects(p, ZeroDivisionError())


@program(expire_on_commit=False)
def states_without_expiry(p: Probe) -> Run:
    yield from _change_objects(p, None)


@program()
def pending_object(p: Probe) -> Run:
    yield None
    p.session.add(author := Author(name="new"))
    p.extra()
    p.see(author.id)
    yield None


@program()
def listeners_of_pending_object(p: Probe) -> Run:
    p.listen(p.session, "before_commit", lambda session: p.see(len(session.new)))
    p.record(Author, "after_update")
    yield None
    p.session.add(author := Author(name="new"))
    p.extra()
    author.rank = 5
    yield None


@program(autoflush=False)
def without_autoflush(p: Probe) -> Run:
    yield None
    p.session.add(author := Author(name="new"))
    p.extra()
    p.see(author.id, p.session.scalars(NAMES).all())
    yield None


@program()
def relationships_and_cascades(p: Probe) -> Run:
    yield None
    author = p.session.scalars(select(Author).filter_by(id=1).options(orm.selectinload(Author.books))).one()
    other = p.author(2)
    p.extra()
    other.books.append(Book(title="lazy"))
    del author.books[0]
    p.see(p.session.scalars(select(Book.title)).all())
    yield None


@program()
def merge_refresh_and_expire(p: Probe) -> Run:
    yield None
    author = p.session.merge(Author(id=1, name="merged"))
    p.session.flush()
    p.sql("UPDATE authors SET name = 'direct' WHERE id = 1")
    p.extra()
    p.see(author.name)
    p.session.refresh(author)
    p.see(author.name, p.add("default").rank)
    yield None


@program()
def version_counter(p: Probe) -> Run:
    yield None
    book = p.session.get_one(Book, 1)
    book.title = "second"
    p.session.flush()
    p.extra()
    p.see(book.version)
    book.title = "third"
    yield None
    p.see(book.version)


@program()
def stale_version(p: Probe) -> Run:
    yield None
    book = p.session.get_one(Book, 1)
    p.sql("UPDATE books SET version = 7")
    p.extra()
    book.title = "lost"
    yield None


# -- savepoints


@program()
def savepoint_released(p: Probe) -> Run:
    p.record(p.engine, *TRANSACTION_EVENTS)
    yield None
    p.add("outer")
    with p.session.begin_nested():
        inner = p.add("inner")
        p.extra()
    p.see_states(inner)
    yield None


@program()
def savepoint_rolled_back(p: Probe) -> Run:
    p.record(p.engine, *TRANSACTION_EVENTS)
    yield None
    outer = p.add("outer")
    p.extra()
    with suppress(ZeroDivisionError), p.session.begin_nested():
        outer.rank, inner = 5, p.add("inner")
        raise ZeroDivisionError
    p.see_states(outer, inner)
    yield None


@program()
def savepoint_skips_duplicates(p: Probe) -> Run:
    yield None
    p.add("outer")
    for name in ("ann", "new", "bob"):
        with p.catch(), p.session.begin_nested():
            p.session.add(Author(name=name))
        if name == "ann":
            p.extra()
    yield None


@program()
def connection_savepoint_left_open(p: Probe) -> Run:
    yield None
    p.add("outer")
    nested = p.session.connection().begin_nested()
    p.add("inner")
    p.extra()
    yield None
    p.see(nested.is_active)


# -- results


@program()
def ids_and_counts(p: Probe) -> Run:
    yield None
    connection = p.session.connection()
    inserted = connection.execute(AUTHORS.insert().values(name="new"))
    updated = connection.execute(AUTHORS.update().where(AUTHORS.c.id < 3).values(rank=3))
    missed = connection.execute(AUTHORS.delete().where(AUTHORS.c.id > 99))
    p.extra()
    p.see(inserted.inserted_primary_key, updated.rowcount, missed.rowcount)
    p.see(connection.execute(AUTHORS.insert().values(name="next")).inserted_primary_key)
    yield None


@program("mariadb", "sqlite")
def last_insert_id(p: Probe) -> Run:
    yield None
    inserted = p.sql("INSERT INTO authors (name) VALUES ('new')")
    p.extra()
    function = "last_insert_rowid" if p.bank.kind == "sqlite" else "LAST_INSERT_ID"
    p.see(inserted.lastrowid, p.sql(f"SELECT {function}()").scalar())
    yield None


@program()
def bulk_statements(p: Probe) -> Run:
    yield None
    p.session.execute(sa.insert(Author), [{"name": "x"}, {"name": "y"}])
    loaded = p.author(1)
    p.extra()
    p.session.execute(sa.update(Author), [{"id": 2, "rank": 6}, {"id": 3, "rank": 7}])
    p.session.execute(sa.update(Author).where(Author.id == 1).values(rank=Author.rank + 1))
    p.see(loaded.rank)
    yield None


@program("postgresql", "sqlite")
def returning(p: Probe) -> Run:
    yield None
    inserting = sa.insert(Author).returning(Author.id, sort_by_parameter_order=True)
    result = p.session.scalars(inserting, [{"name": "x"}, {"name": "y"}])
    p.extra()
    p.see(result.all(), p.session.scalars(sa.delete(Book).returning(Book.title)).all())
    yield None


@program()
def buffered_result(p: Probe) -> Run:
    yield None
    result = p.session.scalars(NAMES)
    p.see(next(result))
    p.extra()
    p.see(result.all())
    yield None


@program()
def yield_per(p: Probe) -> Run:
    yield None
    p.add("new")
    with p.session.scalars(NAMES.execution_options(yield_per=1)) as result:
        p.see(next(result))
        p.extra()
        p.see(result.all())
    yield None


@program()
def stream_results(p: Probe) -> Run:
    yield None
    p.add("new")
    options = {"stream_results": True, "max_row_buffer": 1}
    with p.session.connection().execute(NAMES, execution_options=options) as result:
        p.see(result.fetchmany(1))
        p.extra()
        p.see([list(each) for each in result.partitions(2)])
    yield None


@program(needs_asyncio=True)
def asynchronous_stream(p: Probe) -> Run:
    yield None
    p.add("new")
    result = await_only(p.outer.stream_scalars(NAMES.execution_options(yield_per=1)))
    try:
        p.see(await_only(anext(result)))
        p.extra()
        p.see(await_only(result.all()))
    finally:
        await_only(result.close())
    yield None


@program()
def finished_stream(p: Probe) -> Run:
    yield None
    p.see(p.session.scalars(NAMES.execution_options(yield_per=2)).all())
    p.see(p.session.scalars(NAMES.execution_options(yield_per=1)).first())
    p.extra()
    p.add("new")
    yield None


def _leave_stream_open(p: Probe, error: Exception | None) -> Run:
    yield None
    p.add("new")
    p.extra()
    result = p.session.scalars(NAMES.execution_options(yield_per=1))
    p.see(next(result))
    yield error
    if p.engine.driver != "pg8000":  # it would send CLOSE on a connection that is back in the pool
        with suppress(Exception):
            result.close()


@program()
def stream_open_at_commit(p: Probe) -> Run:
    yield from _leave_stream_open(p, None)


@program()
def stream_open_at_rollback(p: Probe) -> Run:
    yield from _leave_stream_open(p, ZeroDivisionError())


@program()
def driver_cursor(p: Probe) -> Run:
    yield None
    cursor = p.session.connection().connection.cursor()
    cursor.execute("UPDATE authors SET name = 'raw' WHERE id = 1")
    p.extra()
    p.see(cursor.rowcount)
    cursor.execute("UPDATE authors SET name = 'later' WHERE id = 2")
    cursor.close()
    yield None


# -- options and locks


@program(*SERVERS)
def isolation_level(p: Probe) -> Run:
    p.record(p.session, "after_begin")
    yield None
    p.session.connection(execution_options={"isolation_level": "SERIALIZABLE"})
    p.add("new")
    p.extra()
    p.see(p.sql(ISOLATION[p.bank.kind]).scalar())
    yield None
    p.see(p.sql(ISOLATION[p.bank.kind]).scalar())


@program(*SERVERS)
def isolation_level_events(p: Probe) -> Run:
    p.record(p.engine, "begin", "rollback", "commit")
    yield None
    p.session.connection(execution_options={"isolation_level": "SERIALIZABLE"})
    p.extra()
    yield None


@program(*SERVERS)
def snapshot_begins_with_first_read(p: Probe) -> Run:
    yield None
    p.session.connection(execution_options={"isolation_level": "REPEATABLE READ"})
    p.see(p.session.scalar(select(func.count(Author.id))))
    p.bank.sql("INSERT INTO authors (name) VALUES ('other')")
    p.extra()
    p.see(p.session.scalar(select(func.count(Author.id))))
    yield None


@program()
def invalid_isolation_level(p: Probe) -> Run:
    yield None
    with p.catch():
        p.session.connection(execution_options={"isolation_level": "SOMETIMES"})
    p.add("new")
    p.extra()
    yield None


@program()
def options_after_first_statement(p: Probe) -> Run:
    yield None
    p.add("new")
    p.extra()
    p.see(dict(p.session.connection(execution_options={"logging_token": "late"}).get_execution_options()))
    yield None


@program("postgresql")
def schema_translate_map(p: Probe) -> Run:
    yield None
    p.session.connection(execution_options={"schema_translate_map": {None: "tenant"}})
    p.session.add(Author(id=50, name="tenant"))
    p.session.flush()
    p.extra()
    p.see(p.session.scalars(NAMES).all())
    p.session.execute(sa.delete(Author).filter_by(id=50))
    yield None


@program()
def connection_options_and_info(p: Probe) -> Run:
    yield None
    p.session.connection(execution_options={"logging_token": "mine", "insertmanyvalues_page_size": 1})
    p.extra()
    p.see(dict(p.session.connection().get_execution_options()), p.session.connection().in_transaction())
    yield None


@program("postgresql")
def local_setting(p: Probe) -> Run:
    p.listen(p.session, "after_begin", lambda *given: given[2].execute(text("SELECT set_config('app.x', 'a', true)")))
    yield None
    p.sql("SET LOCAL TIME ZONE 'Asia/Tokyo'")
    p.extra()
    p.see(p.sql("SELECT current_setting('app.x'), current_setting('TimeZone')").one())
    yield None
    p.see(p.sql("SHOW TimeZone").scalar())


def _load_without_books(p: Probe) -> Author:
    query = select(Author).filter_by(id=1).outerjoin(Author.books.and_(Book.title == "other"))
    return p.session.scalars(query.options(orm.contains_eager(Author.books))).unique().one()


@program()
def lock_after_filtered_load(p: Probe) -> Run:
    yield None
    books = (author := _load_without_books(p)).books
    p.extra()
    for load in orm.lazyload, orm.selectinload, orm.joinedload:
        p.session.query(Author).options(load(Author.books)).with_for_update(of=Author).all()
        p.see(len(author.books), author.books is books)
        books.append(Book(title=load.__name__))
    yield None


@program()
def lock_with_populate_existing(p: Probe) -> Run:
    yield None
    p.extra()
    query = p.session.query(Author).with_for_update()
    for each in query.populate_existing(), query.execution_options(populate_existing=True):
        p.session.expire_all()
        author = _load_without_books(p)
        each.all()
        p.see(len(author.books))
    yield None


@program()
def lock_without_autoflush(p: Probe) -> Run:
    yield None
    p.extra()
    (author := p.author(1)).books.append(untitled := Book())
    author.rank = 7
    with p.session.no_autoflush:
        p.session.get(Author, 1, with_for_update=True)
    p.session.query(Author).autoflush(False).with_for_update().all()
    p.see(author.rank, len(author.books), untitled.id)
    untitled.title = "second"
    yield None


@program("postgresql")
def lock_of_changed_version(p: Probe) -> Run:
    yield None
    p.extra()
    p.session.get_one(Book, 1).title = "mine"
    p.bank.sql("UPDATE books SET version = 2")
    with p.session.no_autoflush:
        p.session.scalars(select(Book).with_for_update()).all()
    yield None


@program(*SERVERS)
def with_for_update(p: Probe) -> Run:
    free = "SELECT id FROM authors WHERE id = 1 FOR UPDATE SKIP LOCKED"
    yield None
    author = p.session.get_one(Author, 1, with_for_update=True)
    p.extra()
    p.see(p.bank.sql(free))
    author.rank += 1
    yield None
    p.see(p.bank.sql(free))


# -- errors


@program()
def unique_violation_in_commit(p: Probe) -> Run:
    p.record(p.engine, "handle_error", *TRANSACTION_EVENTS)
    yield None
    p.add("new")
    p.extra()
    p.session.add(Author(name="ann"))
    yield None
    p.see(p.session.scalars(NAMES).all())


@program()
def invalid_statement(p: Probe) -> Run:
    yield None
    p.add("new")
    p.extra()
    p.sql("SELECT nothing FROM nowhere")
    yield None


@program()
def use_after_failed_flush(p: Probe) -> Run:
    yield None
    p.add("new")
    p.extra()
    with p.catch():
        p.add("ann")
    p.author(2)
    yield None


@program("postgresql", "sqlite")
def deferred_constraint(p: Probe) -> Run:
    p.record(p.engine, "handle_error", *TRANSACTION_EVENTS)
    p.record(p.session, "after_commit", "after_rollback")
    yield None
    new = p.add("new")
    p.extra()
    p.sql("INSERT INTO reviews VALUES (4711)")
    yield None
    p.see_states(new)


@program("postgresql", "sqlite")
def handle_error_replaces_exception(p: Probe) -> Run:
    p.listen(p.engine, "handle_error", lambda context: LookupError(type(context.sqlalchemy_exception).__name__))
    yield None
    p.sql("INSERT INTO reviews VALUES (4711)")
    p.extra()
    yield None


@program("postgresql")
def deferred_trigger(p: Probe) -> Run:
    yield None
    p.sql("INSERT INTO reviews VALUES (2)")
    p.extra()
    yield None


def _skew_writes(p: Probe, before: Callable[[], object], after: Callable[[], object]) -> Run:
    yield None
    p.session.connection(execution_options={"isolation_level": "SERIALIZABLE"})
    p.session.scalars(NAMES).all()
    p.add("new")
    before()
    p.bank.sql("BEGIN ISOLATION LEVEL SERIALIZABLE")
    p.bank.sql("INSERT INTO authors (name) SELECT count(*) FROM authors")
    p.bank.sql("COMMIT")
    after()
    yield None


@program("postgresql")
def serialization_failure_in_commit(p: Probe) -> Run:
    yield from _skew_writes(p, p.extra, list)


@program("postgresql")
def serialization_failure_before_extra(p: Probe) -> Run:
    yield from _skew_writes(p, list, p.extra)


@program()
def no_result(p: Probe) -> Run:
    yield None
    p.extra()
    try:
        p.author(99)
    except exc.NoResultFound:
        p.add("created")
    yield None
