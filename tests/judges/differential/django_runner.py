"""Runs django_programs.py in Django's ``atomic`` and in raftcoord's, and prints the observations as JSON.

Django's settings are global, so test_django.py starts this module once per driver. Its argument is a JSON object with
the driver, the DATABASES setting, the extras, and whether there are nodes.
"""

import functools
import json
import re
import secrets
import sys
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any, Final
from unittest import mock

import django
from asgiref.sync import async_to_sync, iscoroutinefunction, sync_to_async
from django import db
from django.conf import settings
from django.db import connections, transaction
from django.http import HttpResponse
from django.test import Client
from django.test.utils import setup_test_environment
from django.urls import path

from raftcoord.django import atomic, tx
from tests.steps.provider import charge, confirm

PUBLIC_METHODS: Final = ("commit", "rollback", "set_autocommit", "savepoint", "savepoint_commit", "savepoint_rollback")
_TIMEOUT_S: Final = 60

urlpatterns: list[Any] = []


class HostRun:
    """One run of a program in Django's ``atomic``. ``seen`` collects what the program observes."""

    def __init__(self, extra: str) -> None:
        self._extra = extra
        self._aliases = ("default", "stock") if extra == "second database" else ("default",)
        self.seen: list[object] = []
        self.has_marked = False

    def see(self, *values: object) -> None:
        self.seen += values

    @contextmanager
    def catch(self) -> Iterator[None]:
        """Observe the class of an exception, and suppress it. For a database error, also observe the driver's class."""
        try:
            yield
        except db.Error as error:
            name = next(kind.__name__ for kind in type(error).__mro__ if kind.__module__ in _DJANGO_MODULES)
            self.see(f"{name} from {type(error.__cause__).__name__}")
        except Exception as error:
            self.see(type(error).__name__)

    def atomic(self, using: str = "default", **options: Any) -> Any:
        """Return a block for a ``with`` statement."""
        return transaction.atomic(using, **options)

    def block(self, body: Callable[[], Any], **options: Any) -> None:
        """Call ``body`` in an outermost block, and observe its result or exception."""
        with self.catch():
            self.see(self._call(body, **options))

    def request(self, view: Callable[[], object], decorator: Callable[[Callable[[], object]], object]) -> None:
        """Send a request under ATOMIC_REQUESTS. ``decorator`` is above the view's ``atomic``, and receives the view."""
        inner = self._decorate_view(lambda request: view())
        outer = functools.wraps(inner)(lambda request: HttpResponse(repr(decorator(lambda: inner(request)))))
        urlpatterns.append(path(name := secrets.token_hex(4), outer))
        with mock.patch.dict(connections.settings["default"], ATOMIC_REQUESTS=True), self.catch():
            self.see(Client().post(f"/{name}").content)

    def _decorate_view(self, view: Any) -> Any:
        return transaction.atomic(view)

    def _call(self, body: Callable[[], Any], isolation_level: str | None = None, **options: Any) -> Any:
        with ExitStack() as stack:
            for alias in reversed(self._aliases):  # the default database commits first
                stack.enter_context(transaction.atomic(alias, **options))
            if isolation_level and db.connection.vendor != "sqlite":
                db.connection.connection.cursor().execute(f"SET TRANSACTION ISOLATION LEVEL {isolation_level}")
            return async_to_sync(body)() if iscoroutinefunction(body) else body()

    def mark(self) -> None:
        """Insert the extra here."""
        self.has_marked = True
        if self._extra == "savepoint":
            with self.atomic():
                pass
        elif self._extra == "second database":
            _write_to_stock("second")

    async def amark(self) -> None:
        await sync_to_async(self.mark)()


class RaftcoordRun(HostRun):
    """One run of a program in raftcoord's ``atomic``."""

    _has_service = False

    def atomic(self, using: str = "default", **options: Any) -> Any:
        return atomic(using, **options)

    def _decorate_view(self, view: Any) -> Any:
        return atomic("default", timeout=_TIMEOUT_S)(view)

    def _call(self, body: Callable[[], Any], **options: Any) -> Any:
        self._has_service = False
        if self._extra == "key":
            options |= {"key": functools.partial(secrets.token_hex, 8), "operation": "order"}
        decorated = atomic(*self._aliases, timeout=_TIMEOUT_S, **options)(body)
        return async_to_sync(decorated)() if iscoroutinefunction(body) else decorated()

    def mark(self) -> None:
        super().mark()
        if self._extra == "step":
            tx.step(charge, "visa", 500)
        elif self._extra == "task":
            tx.after_commit(confirm, 1)
        elif self._extra == "message":
            tx.publish("orders", "alice", {"order": 1})
        elif self._extra == "joined service" and not self._has_service:
            self._has_service = True
            tx.http("stock", lambda **options: in_other_thread(lambda: Client().post("/", **options)))


_DJANGO_MODULES: Final = ("django.db.utils", "django.db.transaction", "django.db.models.deletion")


def in_other_thread(work: Callable[[], Any]) -> Any:
    """Call ``work`` with other connections."""
    return _OTHER_THREAD.submit(work).result()


_OTHER_THREAD: Final = ThreadPoolExecutor(1)


def _write_to_stock(name: str) -> None:
    with connections["stock"].cursor() as cursor:
        cursor.execute("INSERT INTO stock (name) VALUES (%s)", [name])


def _service(request: Any) -> Any:
    _write_to_stock("service")
    return HttpResponse()


@contextmanager
def backend(**methods: Callable[..., Any]) -> Iterator[None]:
    """Override methods of the default connection, as a database backend does. Each receives the original first."""
    wrapper = connections["default"]
    base = type(wrapper)

    def override(name: str) -> Callable[..., Any]:
        return lambda self, *args, **kwargs: methods[name](getattr(base, name).__get__(self), *args, **kwargs)

    wrapper.__class__ = type(base.__name__, (base,), {name: override(name) for name in methods})
    try:
        yield
    finally:
        wrapper.__class__ = base


def observe(program: Callable[[HostRun], None], run: HostRun) -> dict[str, Any]:
    """Run the program on empty tables, and return everything that it can observe."""
    from tests.judges.differential import django_programs

    def record(name: str, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if name != "set_autocommit" or calls[-1:] != [name] or not args[0]:  # a reconnect repeats this call
            calls.append(name)
        return original(*args, **kwargs)

    wrapper, calls = connections["default"], []
    django_programs.reset_tables()
    wrapper.queries_log.clear()
    wrapper.clean_savepoints()
    wrapper.rollback_exc = None
    hooks = {name: functools.partial(record, name) for name in PUBLIC_METHODS}
    with warnings.catch_warnings(record=True) as warned, backend(**hooks):
        warnings.simplefilter("always")
        warnings.filterwarnings(
            "ignore", module="raftcoord.steps.transaction.home_branch"
        )  # the jobs have no job_context
        program(run)
    found = {
        "seen": [each if isinstance(each, str) else repr(each) for each in run.seen],
        "methods": calls,
        "log": [re.sub(r"\bs\d+_x|_django_curs_\w+", "", str(query["sql"])) for query in wrapper.queries],
        "warnings": [str(each.message) for each in warned if each.category is not ResourceWarning],
        "state": [wrapper.get_autocommit(), wrapper.in_atomic_block, wrapper.needs_rollback],
        "hooks": len(wrapper.run_on_commit),
        "wrappers": len(wrapper.execute_wrappers),
        "data": in_other_thread(django_programs.read_tables),
    }
    assert run.has_marked or isinstance(run, RaftcoordRun), f"{program.__name__} does not call mark()"
    return found


def main(given: dict[str, Any]) -> None:
    if given["driver"] == "psycopg2":
        sys.modules["psycopg"] = None  # type: ignore[assignment]
    elif given["driver"] == "pymysql":
        import pymysql

        pymysql.install_as_MySQLdb()
    settings.configure(
        DATABASES=given["databases"],
        INSTALLED_APPS=["raftcoord.django", "tests.judges.differential"],
        DEFAULT_AUTO_FIELD="django.db.models.AutoField",
        RAFTCOORD={} if given["has_nodes"] else {"URL": "none", "DATABASES": ["default"]},
        ROOT_URLCONF=__name__,
        SECRET_KEY="only for tests",
        USE_TZ=True,
    )
    django.setup()
    from raftcoord.django import testing
    from tests.judges.differential import django_programs

    setup_test_environment()
    if given["has_nodes"]:
        urlpatterns.append(
            path("", transaction.non_atomic_requests(atomic("stock", join=True, timeout=_TIMEOUT_S)(_service)))
        )
    django_programs.create_tables()
    connections["default"].force_debug_cursor = True
    names = [name for name, (_, vendors) in django_programs.PROGRAMS.items() if db.connection.vendor in vendors]
    if not given["has_nodes"]:
        names.remove("nested_block_on_other_database")
    expected: dict[tuple[str, str], Any] = {}
    with testing.cluster():
        for number, name in enumerate(names):
            program, extras = django_programs.PROGRAMS[name][0], given["extras"]
            for extra in extras if given["is_complete"] or name in given["listed"] else [extras[number % len(extras)]]:
                shared = extra if extra in ("savepoint", "second database") else "nothing"
                if (name, shared) not in expected:
                    expected[name, shared] = observe(program, HostRun(shared))
                ours = observe(program, RaftcoordRun(extra))
                sys.stdout.write(json.dumps([name, extra, expected[name, shared], ours], default=repr) + "\n")


if __name__ == "__main__":
    from tests.judges.differential import django_runner  # the programs import this module under its real name

    django_runner.main(json.loads(sys.argv[1]))
