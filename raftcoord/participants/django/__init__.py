"""Lets a participant or saga step use Django's models."""

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Final

from django.core.exceptions import ImproperlyConfigured
from django.db import connections, transaction

from raftcoord._internal import versions
from raftcoord._internal.concurrency.user_code import call_blocking
from raftcoord.databases import error_hooks
from raftcoord.databases.protocols import ConnectionLost
from raftcoord.databases.session import DriverSession
from raftcoord.databases.timeouts import statement_timeout
from raftcoord.errors import ConfigError, LocalProtocolError
from raftcoord.participants.django.outside_writes import refuse_outside_writes
from raftcoord.participants.interface import ParticipantFailed
from raftcoord.participants.managed.dispatch import Replies
from raftcoord.participants.sql.orm import ASYNC_ADVICE, OrmConnection, OrmDatabase, is_accepted

__all__ = ["DjangoDatabase"]

_log: Final = logging.getLogger("raftcoord.participants")


class DjangoDatabase(OrmDatabase):
    """A database in Django's settings. Pass it to a ``DatabaseParticipant`` or ``DatabaseStep`` instead of a URL.

    The functions run as in ``transaction.atomic(using)``, and receive Django's connection. Their ``on_commit`` hooks
    run after the branch's record is committed.

    Args:
        using: The alias in ``settings.DATABASES``.

    Raises:
        ConfigError: The alias does not exist, or its database is not supported.

    Example:
        serve(lambda: Stock("stock", DjangoDatabase()), "stock")
    """

    def __init__(self, using: str = "default") -> None:
        if using not in connections:
            raise ConfigError(f"settings.DATABASES has no alias {using!r}; use one of {', '.join(connections)}")
        if connections[using].vendor not in ("postgresql", "mysql", "sqlite"):
            raise ConfigError(f"the database {using!r} is not PostgreSQL, MariaDB, MySQL or SQLite; use another alias")
        if not connections[using].settings_dict["AUTOCOMMIT"]:
            raise ConfigError(
                f"the database {using!r} has AUTOCOMMIT turned off, so atomic() cannot commit; turn it on"
            )
        private_names = "commit_on_exit savepoint_ids _prepare_cursor _close _commit"
        versions.require_names("Django", connections[using], private_names)
        self._using = using

    def _get_sqlite_name(self) -> str | None:
        wrapper = connections[self._using]
        return str(wrapper.settings_dict["NAME"]) if wrapper.vendor == "sqlite" else None

    def _connect(self, loop: object) -> OrmConnection:
        try:
            return _DjangoConnection(self._using)
        except ImproperlyConfigured as error:
            raise ConfigError(f"the database {self._using!r} cannot be used: {error}") from None


class _DjangoConnection(OrmConnection):
    def __init__(self, using: str) -> None:
        self._using = using
        self._wrapper = connections[using]
        self._other_aliases: tuple[int, list[Any]] = 0, []
        """The id of this connection's thread, and its other Django connections, which a router may have opened."""
        self._refuse_open_block()
        self._wrapper.close()  # an earlier connection may be broken
        self._wrapper.ensure_connection()
        self.driver = self._wrapper.connection

    def _refuse_open_block(self) -> None:
        if self._wrapper.in_atomic_block:
            raise LocalProtocolError(
                "a participant commits its own transactions, so it cannot be called inside atomic(). In a test, use "
                "TransactionTestCase, or call reserve, confirm and cancel directly"
            )

    def is_current(self) -> bool:
        return self._wrapper.connection is self.driver

    def serve(self, driver_session: DriverSession, work: Callable[[], Replies]) -> Replies:
        self._refuse_open_block()
        self._close_old_aliases()
        try:
            return self._serve_in_block(driver_session, work)
        finally:
            with suppress(Exception):  # the request is finished
                self._close_old_aliases()

    def _close_old_aliases(self) -> None:
        """Treat the thread's other connections as Django does before and after a web request."""
        others = [each for each in connections.all(initialized_only=True) if each is not self._wrapper]
        self._other_aliases = threading.get_ident(), others
        for other in others:
            if not other.in_atomic_block:
                other.close_if_unusable_or_obsolete()

    def _enter_block(self, driver_session: DriverSession, block: ExitStack) -> None:
        """Begin a transaction, and then enter ``atomic`` without any statement.

        If entering failed, django-cachalot and django-cacheops would count the block as open, and never invalidate this
        thread's writes again.
        """
        limit_s = driver_session.answer_s if driver_session.has_socket else None
        try:
            with statement_timeout(driver_session, limit_s):
                self._wrapper.set_autocommit(False, force_begin_transaction_with_broken_autocommit=True)
        except Exception as error:
            raise ConnectionLost(f"Django cannot begin a transaction: {error}") from None
        block.enter_context(transaction.atomic(self._using, savepoint=False))
        # Django has entered it as an inner block. As the outermost one, it commits and runs the hooks.
        self._wrapper.savepoint_ids.clear()
        self._wrapper.commit_on_exit = True

    def _serve_in_block(self, driver_session: DriverSession, work: Callable[[], Replies]) -> Replies:
        with ExitStack() as block:
            self._enter_block(driver_session, block)
            try:
                replies = work()
            except BaseException:
                self.close()  # after a failed rollback, Django would reconnect, and that error would hide this one
                raise
            ((request, reply),) = replies
            transaction.set_rollback(not is_accepted(reply), self._using)  # a rollback discards the hooks
            try:
                with self._omit_next_commit():
                    block.close()
            except Exception:
                _log.exception("transaction %s: the on_commit hooks have failed, and are not repeated", request.txid)
        return replies

    @contextmanager
    def _omit_next_commit(self) -> Iterator[None]:
        """Do not repeat raftcoord's COMMIT, as MariaDB's drivers would. The commits of the hooks are sent as usual."""
        with ExitStack() as override:
            if self._wrapper.vendor == "mysql":
                override.enter_context(error_hooks.override(self._wrapper, {"_commit": override.close}))
            yield

    def call(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        try:
            with refuse_outside_writes(self._wrapper):
                result = call_blocking(function, self._wrapper, *arguments, advice=ASYNC_ADVICE, **keywords)
        finally:
            if not self.is_current() or self._wrapper.closed_in_transaction:  # it may be back in Django's pool
                raise ConnectionLost(
                    "Django's connection was closed during the call; remove any close_old_connections()"
                )
        if transaction.get_rollback(self._using):
            raise ParticipantFailed(
                "the function has returned, but Django has marked its transaction for a rollback. Raise VoteNo instead "
                "of calling set_rollback(), and catch database errors only around a nested atomic()"
            )
        return result

    def close(self) -> None:
        owner, others = self._other_aliases
        self._other_aliases = 0, []
        # A persistent alias would outlive the participant's thread. The calling thread continues, and keeps its own.
        for other in others if owner != threading.get_ident() else ():
            if not other.in_atomic_block:
                _close_from_any_thread(other)
        if not self.is_current():
            return
        with suppress(Exception):
            self.driver.close()
        _close_from_any_thread(self._wrapper)  # this frees the connection's place in Django's pool


def _close_from_any_thread(wrapper: Any) -> None:
    wrapper.inc_thread_sharing()
    try:
        with suppress(Exception):  # some drivers refuse a second close
            wrapper.close()
    finally:
        wrapper.dec_thread_sharing()
