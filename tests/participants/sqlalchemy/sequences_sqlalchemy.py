"""The SQLAlchemy service of sequences.py. Each row records the state that its function has found on the connection."""

import random
import threading
from contextlib import closing, suppress
from contextvars import ContextVar
from typing import Any, ClassVar

import sqlalchemy as sa
from sqlalchemy import event, orm
from sqlalchemy.exc import DBAPIError, IntegrityError

from tests.participants.sqlalchemy.stacks import AsyncStack, FlaskStack, ScopedStack, Stack

POOLS: dict[str, dict[str, Any]] = {
    "default pool": {},
    "pool_pre_ping": {"pool_pre_ping": True},
    "pool_recycle": {"pool_recycle": 0},
    "NullPool": {"poolclass": sa.NullPool},
    "StaticPool": {"poolclass": sa.StaticPool},
    "SingletonThreadPool": {"poolclass": sa.pool.SingletonThreadPool},
}
LISTENERS = ("connect", "checkout", "reset", "checkin", "engine_connect", "begin", "after_begin", "before_flush")
_DRIVERS = {"postgresql": "postgresql+psycopg", "sqlite": "sqlite"}
_MARKS = ("tenant", "checkout", "engine_connect", "begin", "after_begin")
"""The names of values that functions and listeners store in the database's session."""
_LEAVING_ACTIONS = ("another session of the factory commits", "commit after remove()")
"""The uses of a scoped session whose writes would stay after a refusal."""

_tenant = ContextVar("tenant", default="")


class Sale(orm.declarative_base()):  # type: ignore[misc]
    __tablename__ = "sales"
    id = sa.Column(sa.Integer, primary_key=True, autoincrement=False)
    note = sa.Column(sa.String(200))


def create_engine(url: str, **options: Any) -> sa.Engine:
    scheme, _, rest = url.partition(":")
    return sa.create_engine(f"{_DRIVERS.get(scheme, 'mysql+pymysql')}:{rest}", **options)


def run(driver: Any, sql: str) -> None:
    with closing(driver.cursor()) as cursor:
        cursor.execute(sql)


class Application:
    MAY_BE_REFUSED = (
        "second session rolls back first",
        "joined session only flushes",
        "another connection writes",
        *_LEAVING_ACTIONS,
    )
    STACK: ClassVar[type[Stack]] = Stack
    DRIVER = ""
    """SQLAlchemy's name for the driver, or "" for the stack's default."""

    @classmethod
    def choose(cls, rng: random.Random) -> tuple[tuple[str, ...], list[str]]:
        pool = rng.choice(["default pool", *POOLS])
        if pool == "SingletonThreadPool" and cls.STACK is AsyncStack:  # SQLAlchemy refuses this combination
            pool = "default pool"
        listeners = [each for each in LISTENERS if rng.random() < 0.35]
        actions = ["write", "schema_translate_map", "commit and roll back", "joined session commits"]
        actions.append("joined session only flushes")
        if rng.random() < 0.25:  # the plain program waits for the lock
            actions.append("catch a lock timeout")
        if "reset" in listeners or "checkin" in listeners:
            actions += ["tenant in the database's session"] * 2
        if "begin" not in listeners:  # the engine declares that it needs nothing from the functions
            actions.append("tenant in a context variable")
        if pool not in ("StaticPool", "SingletonThreadPool"):  # their plain sessions share one transaction
            actions += ["second session rolls back", "second session rolls back first"]
            actions += ["another connection reads", "another connection writes"]
        if issubclass(cls.STACK, ScopedStack):
            actions += _LEAVING_ACTIONS
        return (pool, *listeners), actions

    def __init__(self, url: str, features: tuple[str, ...]) -> None:
        self._admin = create_engine(url, poolclass=sa.NullPool)
        self._stack = self.STACK()
        self._stack.connect(url, self.DRIVER, **POOLS[features[0]])
        self.make_adapter = self._stack.make_adapter
        self.adapt = self._stack.adapt
        self.run_plainly = self._stack.run_plainly
        self._engine = self._stack.engine
        self._engine.update_execution_options(raftcoord_connect_early=True)
        self._sessions = self._stack.sessions
        assert self._engine.dialect.is_async == (self.STACK is AsyncStack)
        self._kind = self._engine.dialect.name
        self._schema = f"{self._engine.url.database}_acme" if self._kind == "mysql" else "acme"
        self._last_connection: int | None = None
        self._locked_for: set[int] = set()
        if self._kind == "sqlite":
            event.listen(self._admin, "connect", self._set_up_sqlite)
            event.listen(self._engine, "connect", self._set_up_sqlite)
            event.listen(self._engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
        self._empty_tables()
        self._listen(features[1:])

    def _set_up_sqlite(self, driver: Any, record: object) -> None:
        driver.isolation_level = None  # SQLAlchemy's recipe, without which a plain savepoint can commit
        run(driver, "PRAGMA journal_mode = WAL")
        run(driver, f"ATTACH '{self._engine.url.database}.acme' AS acme")
        marks: dict[str, str] = {}
        driver.create_function("set_mark", 2, marks.__setitem__)
        driver.create_function("get_mark", 1, marks.get)

    def _empty_tables(self) -> None:
        with self._admin.begin() as connection:
            if self._kind != "sqlite":
                connection.exec_driver_sql(f"CREATE SCHEMA IF NOT EXISTS {self._schema}")
            for table in "sales", f"{self._schema}.sales":
                connection.exec_driver_sql(f"CREATE TABLE IF NOT EXISTS {table} (id INT PRIMARY KEY, note TEXT)")
                connection.exec_driver_sql(f"DELETE FROM {table}")
                connection.exec_driver_sql(f"INSERT INTO {table} VALUES (-1, 'customer')")

    def _set_sql(self, mark: str, value: str, *, is_local: bool = False) -> str:
        return {
            "postgresql": f"SELECT set_config('shop.{mark}', '{value}', {is_local})",
            "mysql": f"SET @{mark} = '{value}'",
            "sqlite": f"SELECT set_mark('{mark}', '{value}')",
        }[self._kind]

    def _get_sql(self, mark: str) -> str:
        return {
            "postgresql": f"current_setting('shop.{mark}', true)",
            "mysql": f"@{mark}",
            "sqlite": f"get_mark('{mark}')",
        }[self._kind]

    def _listen(self, names: tuple[str, ...]) -> None:
        def reset(driver: Any, record: object, state: object = None) -> None:
            if driver is None:  # the connection was invalidated
                return
            driver.rollback()
            for sql in ["RESET ALL"] if self._kind == "postgresql" else [self._set_sql(each, "") for each in _MARKS]:
                run(driver, sql)
            driver.commit()

        def mark(name: str) -> str:
            return self._set_sql(name, f"{name} {_tenant.get()}" if "begin" in name else name, is_local=True)

        def engine_connect(db: sa.Connection) -> None:
            db.exec_driver_sql(mark("engine_connect")).close()
            if sa.__version__.startswith("2.0."):  # in its early releases, a plain session would never commit otherwise
                db.commit()

        def before_flush(session: orm.Session, *_: object) -> None:
            for sale in session.new:
                sale.note = f"{sale.note}, before_flush"

        listeners: dict[str, tuple[Any, Any]] = {
            "connect": (self._engine, lambda driver, _: run(driver, self._set_sql("unread", "connect"))),
            "checkout": (self._engine, lambda driver, *_: run(driver, mark("checkout"))),
            "reset": (self._engine, reset),
            "checkin": (self._engine, reset),
            "engine_connect": (self._engine, engine_connect),
            "begin": (self._engine, lambda db: db.exec_driver_sql(mark("begin")).close()),
            "after_begin": (self._sessions, lambda _, __, db: db.exec_driver_sql(mark("after_begin")).close()),
            "before_flush": (self._sessions, before_flush),
        }
        for name in names:
            target, listener = listeners[name]
            event.listen(target, name, listener)

    def perform(self, session: orm.Session, action: str, number: int) -> None:
        token = _tenant.set("acme" if action == "tenant in a context variable" else "")
        try:
            self._prepare(session, action, number)
            self._sell(session, number)
        finally:
            _tenant.reset(token)

    def _prepare(self, session: orm.Session, action: str, number: int) -> None:
        match action:
            case "schema_translate_map":
                session.connection(execution_options={"schema_translate_map": {None: self._schema}})
            case "tenant in the database's session":
                session.execute(sa.text(self._set_sql("tenant", "acme"))).close()
                if self._kind == "postgresql":
                    session.execute(sa.text("SET search_path = acme, public"))
            case "commit and roll back":
                session.commit()
                self._sell(session, 100 + number)
                session.rollback()
            case "joined session commits" | "joined session only flushes":
                with orm.Session(bind=session.connection()) as joined:
                    self._sell(joined, 100 + number)
                    if action == "joined session commits":
                        joined.commit()
            case "second session rolls back" | "second session rolls back first":
                if action == "second session rolls back":
                    session.connection()
                with suppress(IntegrityError), orm.Session(session.get_bind()) as second:
                    second.add(Sale(id=-1))
                    second.commit()
            case "another session of the factory commits":
                with self._sessions.session_factory() as other:
                    other.add(Sale(id=100 + number))
                    other.commit()
            case "commit after remove()":
                self._sessions.remove()
                self._sessions.add(Sale(id=100 + number))
                self._sessions.commit()
            case "another connection reads":
                with self._engine.connect() as connection:
                    assert connection.scalar(sa.select(Sale.id).where(Sale.id == -1)) == -1
            case "another connection writes":
                with suppress(Exception), self._engine.begin() as connection:
                    connection.execute(sa.insert(Sale).values(id=100 + number))
            case "catch a lock timeout":
                self._update_locked_row(session, number)

    def _sell(self, session: orm.Session, number: int) -> None:
        own_id = {"postgresql": "pg_backend_pid()", "mysql": "CONNECTION_ID()", "sqlite": "NULL"}[self._kind]
        query = sa.text(f"SELECT {own_id}, {', '.join(map(self._get_sql, _MARKS))}")
        self._last_connection, *marks = session.execute(query).one()
        session.add(Sale(id=number, note=", ".join(filter(None, marks))))
        session.flush()

    def _update_locked_row(self, session: orm.Session, number: int) -> None:
        """Wait for a row that is locked for longer than a participant's limit, which MariaDB rounds up to 1 s."""
        if self._kind == "sqlite":  # the function's transaction has the only write lock
            return
        with self._admin.connect() as holder:
            if number not in self._locked_for:  # a retry finds the row free
                self._locked_for.add(number)
                holder.exec_driver_sql("SELECT id FROM sales WHERE id = -1 FOR UPDATE")
            release = threading.Timer(0.5 if self._kind == "postgresql" else 1.5, holder.rollback)
            release.start()
            with suppress(DBAPIError), session.begin_nested():
                session.execute(sa.text(f"UPDATE sales SET note = 'visited by {number}' WHERE id = -1"))
            release.cancel()
            release.join()

    def lose_connection(self) -> None:
        if self._last_connection is None:
            return
        kill = "SELECT pg_terminate_backend({}, 9000)" if self._kind == "postgresql" else "KILL {}"
        with suppress(DBAPIError), self._admin.connect() as connection:  # the pool may have closed it
            connection.exec_driver_sql(kill.format(self._last_connection))

    def recover(self) -> None:
        self._stack.run(self._engine.dispose)

    def read_data(self) -> object:
        with self._admin.connect() as connection:
            return [
                [tuple(row) for row in connection.exec_driver_sql(f"SELECT * FROM {table} ORDER BY id")]
                for table in ("sales", f"{self._schema}.sales")
            ]

    def close(self) -> None:
        self._stack.run(self._engine.dispose)


def _derive(stack: type[Stack], driver: str = "") -> type[Application]:
    return type("Application", (Application,), {"STACK": stack, "DRIVER": driver})


APPLICATIONS = {
    "sqlalchemy": Application,
    "async": _derive(AsyncStack),
    "async-psycopg": _derive(AsyncStack, "psycopg"),
    "asyncmy": _derive(AsyncStack, "asyncmy"),
    "flask": _derive(FlaskStack),
    "scoped": _derive(ScopedStack),
}
"""The stack "async" uses aiosqlite, asyncpg or aiomysql."""
