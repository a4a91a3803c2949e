"""One thread's connection from a SQLAlchemy engine, and its checkout for each request."""

import logging
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context, copy_context
from functools import partial
from typing import Any, Final

from sqlalchemy import Engine, event
from sqlalchemy.exc import OperationalError
from sqlalchemy.pool import NullPool, Pool, StaticPool

from raftcoord._internal.concurrency.user_code import call_blocking
from raftcoord.databases import drivers
from raftcoord.databases.protocols import ConnectionLost
from raftcoord.databases.session import DriverSession
from raftcoord.databases.timeouts import borrow_socket, statement_timeout
from raftcoord.errors import ConfigError
from raftcoord.participants.managed.dispatch import Replies
from raftcoord.participants.sql.orm import ASYNC_ADVICE, OrmConnection, is_accepted
from raftcoord.participants.sql.statements import STATEMENT_TIMEOUT_S, apply_session_settings
from raftcoord.participants.sqlalchemy.after_commit import delay_listeners
from raftcoord.participants.sqlalchemy.checkout import Checkout
from raftcoord.participants.sqlalchemy.outside_writes import refuse_outside_writes

_log: Final = logging.getLogger("raftcoord.participants")
_INDEPENDENT_MODULES: Final = ("sqlalchemy.engine.", "sqlalchemy.util.", "opentelemetry.instrumentation.sqlalchemy.")
"""The modules whose listeners need nothing from a function. They apply the engine's options, and count connections."""


def refuse_early_listeners(engine: Engine) -> None:
    """Raise ConfigError if listeners would run before a function, and may need the tenant that it selects.

    A plain session runs them at its first statement. In a request they run before the function, because raftcoord's own
    statements need the role or schema that they select. They cannot run again, since they may begin a transaction.
    """
    if engine.get_execution_options().get("raftcoord_connect_early"):
        return
    events: list[Any] = [engine.pool.dispatch.checkout, engine.dispatch.engine_connect, engine.dispatch.begin]
    if isinstance(engine.pool, NullPool):  # each plain session has a new connection
        events += [engine.dialect.dispatch.do_connect, engine.pool.dispatch.connect]
    for listeners in events:
        if not all(str(getattr(each, "__module__", "")).startswith(_INDEPENDENT_MODULES) for each in listeners):
            raise ConfigError(
                f"the engine's {listeners.name} listener runs before a participant's function, so it would miss a "
                "tenant that the function selects. Move such code to the session's after_begin listener. If the "
                "engine's listeners need nothing from the functions, create it with "
                'execution_options={"raftcoord_connect_early": True}'
            )


class _KeptPool(StaticPool, NullPool):  # type: ignore[misc]
    """Makes a subclass of NullPool keep its connection, while that subclass's own methods still run."""


def _copy_pool(engine: Engine) -> Pool:
    """Return a pool for one thread, with the options and listeners of the engine's.

    The application's own pool may be full of requests that wait for this participant.
    """
    pool = engine.pool.recreate()
    if type(pool) is NullPool:
        # Reconnecting for each request is ten times slower. Both classes have only the state of their base class, and
        # no public constructor copies a pool's options and listeners.
        pool.__class__ = StaticPool  # type: ignore[assignment]
    elif isinstance(pool, NullPool):
        pool.__class__ = type(type(pool).__name__, (type(pool), _KeptPool), {})
    return pool


class SqlAlchemyConnection(OrmConnection):
    """Each request has its own checkout, from a pool that holds only this connection.

    raftcoord's statements between requests also need a checkout, because its listeners may select the schema or the
    role. That one stays open for the next request.
    """

    _checkout_class = Checkout

    def __init__(self, engine: Engine, make_session: Callable[..., Any]) -> None:
        self._engine = engine
        self._make_session = make_session
        if self._can_use_engines_pool():
            self._initialize_dialect()
        self._pool = _copy_pool(engine)
        self._closed_by_pool: list[Any] = []
        self._is_postgresql = engine.dialect.name == "postgresql"
        self._is_serving = False
        self._needs_new_checkout = False
        self._connection = self._checkout_class(engine, self._pool.connect())
        self.driver = self._connection.connection.dbapi_connection
        event.listen(self._pool, "close", self._record_close)
        try:
            driver_session = self.make_driver_session()
            self._engine_autocommits = driver_session.is_autocommit()
            self._commit_for_listeners(driver_session)
            self._stop_preparing_behind_pooler(driver_session)
        except BaseException:
            self.close()
            raise

    def _can_use_engines_pool(self) -> bool:
        """Return whether this thread can check out a connection of the application's pool."""
        return True

    def _initialize_dialect(self) -> None:
        """Open the engine's first connection in its own pool, whose lock makes the application's queries wait."""
        if self._engine.dialect.server_version_info is None:
            first = self._engine.raw_connection()
            first.detach()  # the pool must not keep it, because the process may fork
            first.close()

    def _stop_preparing_behind_pooler(self, driver_session: DriverSession) -> None:
        """With NullPool, the application's connections end before psycopg prepares a statement, but this one lasts."""
        driver = driver_session.connection
        if isinstance(self._engine.pool, NullPool) and getattr(driver, "prepare_threshold", None) is not None:
            with statement_timeout(driver_session, STATEMENT_TIMEOUT_S):
                if driver_session.is_pooled():
                    driver.prepare_threshold = None

    def _run[T](self, work: Callable[[], T]) -> T:
        """Call ``work``, which waits for the database through SQLAlchemy. An asynchronous engine needs its loop."""
        return work()

    def _record_close(self, driver: Any, record: object) -> None:
        self._closed_by_pool.append(driver)
        if self._is_postgresql and driver is self.driver and not self._is_serving:
            with suppress(Exception):  # closing may return it to the driver's own pool
                driver.autocommit = self._engine_autocommits

    def resume(self, driver_session: DriverSession) -> bool:
        if self._is_serving or not self._connection.closed:
            return True
        try:
            return self._check_out(driver_session)
        except Exception:  # a new connection reports the error, if it lasts
            return False

    def _check_out(self, driver_session: DriverSession) -> bool:
        """Check the connection out, and return whether the pool has kept it. It may ping or recycle it."""
        with _pool_timeout(driver_session):
            self._connection = self._checkout_class(self._engine, self._pool.connect())
        self._needs_new_checkout = False
        if self._connection.connection.dbapi_connection is not self.driver:
            return False
        # A listener may have removed raftcoord's settings, for example with RESET ALL.
        if self._is_postgresql:  # each transaction sets all but these
            if self._has_checkout_listeners():
                drivers.restore_silence_limits(driver_session)
        elif self._has_checkout_listeners() or self._has_checkin_listeners():
            if not driver_session.driver_begins:
                driver_session.borrow()  # this makes SQLite's commits durable
            apply_session_settings(driver_session)
        return True

    def _check_in(self, driver_session: DriverSession) -> None:
        if driver_session.driver_begins and (self._has_checkin_listeners() or self._has_checkout_listeners()):
            driver_session.set_autocommit(is_on=self._engine_autocommits)  # the listeners expect the engine's mode
        if not self._pool.dispatch.reset:
            # No transaction is open, but MariaDB's drivers would send the pool's ROLLBACK. The proxy is not used again.
            self._connection.connection.rollback = lambda: None  # type: ignore[method-assign]
        with _pool_timeout(driver_session):
            self._connection.close()
        if self._has_checkin_listeners() and self.driver not in self._closed_by_pool:
            if driver_session.is_in_transaction():
                with statement_timeout(driver_session, driver_session.answer_s):
                    self.driver.commit()
            if self._is_postgresql:  # these limits also apply to an idle connection
                drivers.restore_silence_limits(driver_session)

    def _has_checkout_listeners(self) -> bool:
        return bool(self._pool.dispatch.checkout or self._engine.dispatch.engine_connect)

    def _has_checkin_listeners(self) -> bool:
        return bool(self._pool.dispatch.reset or self._pool.dispatch.checkin)

    def _commit_for_listeners(self, driver_session: DriverSession) -> None:
        """Commit a transaction that the checkout's listeners have left open, so that autocommit can be turned on."""
        if not (self._connection.in_transaction() or driver_session.is_in_transaction()):
            return
        with statement_timeout(driver_session, STATEMENT_TIMEOUT_S):
            self._connection.commit()
            self.driver.commit()
        self._needs_new_checkout = self._has_checkout_listeners()  # a request would miss their SET LOCAL

    def leave_transactions(self, driver_session: DriverSession) -> None:
        if self._is_serving:  # a function is reading from its participant
            return
        with _as_lost_connection():
            self._commit_for_listeners(driver_session)
        driver_session.set_autocommit(is_on=True)

    def serve(self, driver_session: DriverSession, work: Callable[[], Replies]) -> Replies:
        if self._needs_new_checkout:
            with _as_lost_connection(), _without_recycling(self._pool):
                self._check_in(driver_session)
                if not self._check_out(driver_session):
                    raise ConnectionLost("the pool has replaced it")
        self._is_serving = True
        replies: Replies = []
        try:
            replies = self._serve_and_check_in(driver_session, work)
        finally:
            self._is_serving = False
            while self._connection.endings:
                try:
                    self._run(partial(self._connection.endings.pop(0), any(is_accepted(reply) for _, reply in replies)))
                except Exception:
                    _log.exception("a session's listener has failed after a request, and is not repeated")
        return replies

    def _serve_and_check_in(self, driver_session: DriverSession, work: Callable[[], Replies]) -> Replies:
        # The next request's listeners run before its function, and must not see the tenant that this one sets.
        context = copy_context()
        driver_session.set_autocommit(is_on=not driver_session.driver_begins)
        if not self._connection.in_transaction():  # an engine_connect listener may have begun it
            context.run(self._begin_block)
        self._connection.may_begin = False
        self._connection.driver_session = driver_session
        if driver_session.sends_commit_alone:
            driver_session.commit_through_orm = partial(self._run, self._connection.commit)
        replies = context.run(work)  # after an exception, the caller closes the connection
        ((request, reply),) = replies
        try:
            self._end_block(driver_session, context, is_kept=is_accepted(reply))
        except Exception:
            _log.exception(
                "transaction %s: the request is finished, but ending SQLAlchemy's block failed", request.txid
            )
            self.close()
        return replies

    def _begin_block(self) -> None:
        if self._connection.dispatch.begin:
            self._run(self._connection.begin)
        else:  # nothing is sent, because the drivers begin at the first statement
            self._connection.begin()

    def _end_block(self, driver_session: DriverSession, context: Context, *, is_kept: bool) -> None:
        """End SQLAlchemy's transaction in the request's ``context``, and check the connection in."""
        if is_kept:
            context.run(self._end_committed_block, driver_session)
        else:
            context.run(self._connection.rollback)
        self._check_in(driver_session)  # in the checkout's context, whose tokens a listener may reset

    def _end_committed_block(self, driver_session: DriverSession) -> None:
        """Run the engine's commit listeners, unless they have run, and commit only the statements that they send."""

        def commit_if_open() -> None:
            if driver_session.is_in_transaction():
                self.driver.commit()

        if self._is_postgresql:  # pg8000 would send a second COMMIT, which takes three round trips
            self._connection.connection.commit = commit_if_open  # type: ignore[method-assign]
        elif driver_session.sends_commit_alone and driver_session.commit_through_orm is None:  # already committed
            self._connection.connection.commit = lambda: None  # type: ignore[method-assign]
        self._connection.commit()

    def call(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        refuse_early_listeners(self._engine)
        with (
            translate_errors(),
            refuse_outside_writes(self._engine),
            self._make_session(bind=self._connection, join_transaction_mode="create_savepoint") as session,
            self._connection.refuse_dropped_writes(session),
            delay_listeners(session, self._connection),
        ):
            result = call_blocking(function, session, *arguments, advice=ASYNC_ADVICE, **keywords)
            with self._connection.omit_last_release():
                session.commit()
        self._allow_shared_commit()
        return result

    def _allow_shared_commit(self) -> None:
        """After a function, let COMMIT share the round trip of RELEASE, unless a listener must run between them."""
        driver_session = self._connection.driver_session
        if driver_session is not None and driver_session.at_once and not self._connection.dispatch.commit:
            driver_session.commit_through_orm = None

    def close(self) -> None:
        with suppress(Exception):  # it may be checked in, or a listener may fail
            self._connection.invalidate()
        with suppress(Exception):
            self._pool.dispose()
        # The first close may have returned it to the driver's own pool, where another thread can take it.
        if self.driver not in self._closed_by_pool:
            with suppress(Exception):
                self.driver.close()


@contextmanager
def translate_errors() -> Iterator[None]:
    """Replace a session's error with ConnectionLost if the connection has failed, so that the call is retried."""
    try:
        yield
    except OperationalError as error:
        if error.connection_invalidated:
            raise ConnectionLost(f"the connection failed: {error.orig}") from None
        raise


@contextmanager
def _pool_timeout(driver_session: DriverSession) -> Iterator[None]:
    """Limit the wait for the pool. It may close the socket, whose number another thread can then receive."""
    if not driver_session.has_socket or (fileno := driver_session.fileno()) < 0:
        yield
        return
    duplicate = socket.dup(fileno)
    try:
        with borrow_socket(duplicate) as copy, statement_timeout(copy, driver_session.answer_s):
            yield
    finally:
        socket.close(duplicate)


@contextmanager
def _without_recycling(pool: Pool) -> Iterator[None]:
    """Keep the connection through a request's second checkout. With ``pool_recycle=0``, it would never be used."""
    recycle_s = getattr(pool, "_recycle", -1)  # SQLAlchemy has only this private name
    pool._recycle = -1
    try:
        yield
    finally:
        pool._recycle = recycle_s


@contextmanager
def _as_lost_connection() -> Iterator[None]:
    """Turn an error of the driver, the pool or a listener into one after which the work is retried."""
    try:
        yield
    except Exception as error:
        raise ConnectionLost(f"the connection failed: {error}") from None
