"""A database that does not respond blocks no program indefinitely: with every driver, an error is raised in time."""

import asyncio
import contextlib
import os
import select
import socket
import threading
import time
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Aborted, AsyncClient, Client, LocalProtocolError, Unavailable, limits
from raftcoord.config import Config
from raftcoord.databases import drivers, gid, timeouts
from raftcoord.databases.protocols import BranchStatus, ConnectionLost
from tests.databases.banks import CLUSTER, Bank, SqliteBank
from tests.databases.connections import (
    ASYNC,
    ON_MYSQL,
    SERVERS,
    SYNC,
    Made,
    add,
    async_drivers,
    connected,
    sync_drivers,
    the_only,
)
from tests.databases.proxy import Proxy, proxied, silent_server
from tests.support import forking
from tests.support.ports import CLOSED_PORT
from tests.support.until import until

GRACE_S = 0.3


def in_time[T](do: Callable[[], T]) -> T:
    """Return the result of ``do``. Fails if that takes half a minute."""
    ended: list[Any] = []

    def run() -> None:
        try:
            ended.append((do(), None))
        except BaseException as error:
            ended.append((None, error))

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    thread.join(30)
    assert ended, "it waits for ever"
    value, error = ended[0]
    if error is not None:
        raise error
    return value  # type: ignore[no-any-return]


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    if "client" in request.fixturenames:
        monkeypatch.setattr(request.getfixturevalue("client")._client, "grace", GRACE_S)
    monkeypatch.setattr(limits, "RESOURCE_ANSWER_MS", 300)


class TestOurOwnConnections:
    """The connections of the resolver and the doctor."""

    @pytest.fixture(params=sync_drivers(*SERVERS))
    def name(self, request: pytest.FixtureRequest) -> str:
        return str(request.param)

    @pytest.fixture
    def driver(self, name: str) -> Made:
        return SYNC[name.removesuffix(ON_MYSQL)]

    @pytest.fixture
    def only(self, name: str, driver: Made, monkeypatch: pytest.MonkeyPatch) -> None:
        """Make this the only installed driver."""
        name = name.removesuffix(ON_MYSQL).removesuffix("-pure")
        module = {"mysqlclient": "MySQLdb", "mysql-connector": "mysql"}.get(name, name)
        pytest.importorskip(module)
        assert the_only(module, monkeypatch) == driver[0]

    def test_protocol_times_out_on_silent_server(self, impatient: None, only: None, bank: Bank) -> None:
        with proxied(bank) as (behind, proxy):
            session = drivers.connect(behind.url)
            assert session.run(bank.dialect.list_prepared(CLUSTER)) == []
            proxy.silence()
            with pytest.raises(ConnectionLost, match=r"did not answer within 0\.3 s"):
                in_time(lambda: session.run(bank.dialect.list_prepared(CLUSTER)))
            session.close()

    def test_connect_times_out_without_greeting(self, only: None, bank: Bank, monkeypatch: pytest.MonkeyPatch) -> None:
        for module in ("postgresql.drivers.base", "postgresql.drivers.pg8000", "mariadb.drivers.base"):
            monkeypatch.setattr(f"raftcoord.databases.{module}.CONNECT_TIMEOUT_S", 1)
        with silent_server() as port:
            url = bank.url.replace(f":{bank.server.port}/", f":{port}/")  # type: ignore[attr-defined]
            with pytest.raises(ConnectionLost):
                in_time(lambda: drivers.connect(url))

    def test_tcp_keepalive_is_enabled(self, only: None, bank: Bank) -> None:
        session = drivers.connect(bank.url)
        with socket.socket(fileno=os.dup(session.fileno())) as twin:
            assert twin.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            waits_s = twin.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
            waits_s += twin.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL) * 2
            assert waits_s * 1000 <= limits.RESOURCE_SILENT_MS
            assert twin.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == limits.RESOURCE_SILENT_MS
        assert session.answer_s == limits.RESOURCE_ANSWER_MS / 1000
        session.close()


def holds_gil(driver: Made) -> bool:
    """The C extension of mysql-connector keeps the GIL while it sets up a connection."""
    return driver is SYNC["mysql-connector"]


class TestTheCallersConnections:
    @pytest.fixture(params=sync_drivers(*SERVERS))
    def driver(self, request: pytest.FixtureRequest) -> Made:
        return SYNC[request.param.removesuffix(ON_MYSQL)]

    def test_prepare_timeout_aborts(
        self, impatient: None, client: Client, driver: Made, bank: Bank, other: SqliteBank
    ) -> None:
        with proxied(bank, holds_gil=holds_gil(driver)) as (behind, proxy):
            connection = driver[1](behind)

            def block() -> None:
                with client.transaction(timeout=1) as tx:
                    other.add(tx.enlist(other.connect(), "other"), -1)
                    bank.add(tx.enlist(connection, "bank"), 1)
                    proxy.silence()

            with pytest.raises(Aborted, match="did not answer within") as raised:
                in_time(block)
            assert raised.value.branch == "bank"
        assert other.balance() == 100
        assert not other.prepared()
        until_rolled_back(bank)

    def test_enlist_times_out_on_silent_server(self, impatient: None, client: Client, driver: Made, bank: Bank) -> None:
        with proxied(bank, holds_gil=holds_gil(driver)) as (behind, proxy):
            connection = driver[1](behind)
            proxy.silence()

            def block() -> None:
                with client.transaction(timeout=0.5) as tx:
                    tx.enlist(connection, "bank")

            with pytest.raises((Unavailable, LocalProtocolError), match=r"did not answer within|is closed"):
                in_time(block)

    def test_failed_enlist_leaks_no_socket(self, driver: Made, bank: Bank) -> None:
        with Client.from_addresses([f"127.0.0.1:{CLOSED_PORT}"]) as nobody, nobody.transaction(timeout=0.3) as tx:
            before = sockets()
            connection = driver[1](bank)
            with pytest.raises(Unavailable):
                tx.enlist(connection, "bank")
            connection.close()
            until(lambda: sockets() <= before, "the sockets are closed")  # the last dial's thread may still have one

    def test_resolver_finishes_timed_out_commit(
        self, impatient: None, config: Config, driver: Made, bank: Bank, other: SqliteBank
    ) -> None:
        with (
            proxied(bank, holds_gil=holds_gil(driver)) as (behind, proxy),
            ProxySilencingClient.from_config(config, grace=GRACE_S) as client,
        ):
            client.proxy = proxy
            connection = driver[1](behind)

            def block() -> Any:
                with client.transaction(timeout=1) as tx:
                    other.add(tx.enlist(other.connect(), "other"), -1)
                    bank.add(tx.enlist(connection, "bank"), 1)
                return tx

            tx = in_time(block)
            assert tx.outcome.committed
            assert bank.prepared() == [tx.txid]
            made = gid.make(client.cluster_id(), tx.txid, "bank")
        bank.until_released()
        assert bank.other.run(bank.dialect.commit_prepared(made)) is BranchStatus.COMMITTED
        assert (bank.balance(), other.balance()) == (101, 99)


def sockets() -> set[str]:
    """Return the open sockets of this process."""
    found = set()
    for number in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            found.add(str(number.readlink()))
    return {each for each in found if each.startswith("socket:")}


class ProxySilencingClient(Client):
    """The databases stop answering after the decision."""

    proxy: Proxy

    def decide(self, *args: Any, **kwargs: Any) -> Any:
        outcome = super().decide(*args, **kwargs)
        self.proxy.silence()
        return outcome


class TestTheCallersAsynchronousConnections:
    @pytest.fixture(params=async_drivers(*SERVERS))
    def driver(self, request: pytest.FixtureRequest) -> Made:
        return ASYNC[request.param.removesuffix(ON_MYSQL)]

    async def test_prepare_timeout_aborts(
        self, impatient: None, config: Config, client: Client, driver: Made, bank: Bank, other: SqliteBank
    ) -> None:
        with proxied(bank) as (behind, proxy):
            async with (
                AsyncClient.from_config(config, grace=GRACE_S) as asynchronous,
                connected(driver, behind) as connection,
            ):

                async def block() -> None:
                    async with asynchronous.transaction(timeout=1) as tx:
                        other.add(await tx.enlist(other.connect(), "other"), -1)
                        await add(await tx.enlist(connection, "bank"), 1)
                        proxy.silence()

                with pytest.raises(Aborted, match="did not answer within") as raised:
                    await block()
                assert raised.value.branch == "bank"
        assert other.balance() == 100
        until_rolled_back(bank)

    async def test_enlist_times_out_on_silent_server(
        self, impatient: None, config: Config, client: Client, driver: Made, bank: Bank
    ) -> None:
        with proxied(bank) as (behind, proxy):
            async with (
                AsyncClient.from_config(config, grace=GRACE_S) as asynchronous,
                connected(driver, behind) as connection,
            ):
                proxy.silence()
                with pytest.raises(Unavailable, match="did not answer within"):
                    async with asynchronous.transaction(timeout=0.5) as tx:
                        await tx.enlist(connection, "bank")


def until_rolled_back(bank: Bank) -> None:
    """Wait until the server has noticed that the connection is closed, and has rolled back what was not prepared."""
    bank.until_released()
    assert bank.balance() == 100
    assert not bank.prepared()


class FakeSession:
    """A fake session backed by a socket pair."""

    def __init__(self) -> None:
        self._near, self.far = socket.socketpair()

    def fileno(self) -> int:
        return self._near.fileno()

    def hung_up(self) -> bool:
        """Return whether the socket is shut down within 20 s."""
        self.far.settimeout(20)
        return self.far.recv(1) == b""

    def is_left_alone_for(self, seconds: float) -> bool:
        """Return whether the socket stays open for that time."""
        return not select.select([self.far], [], [], seconds)[0]


def test_watchdog_closes_only_overdue_connection() -> None:
    quick, slow = FakeSession(), FakeSession()
    with timeouts.statement_timeout(quick, 0.05):
        pass
    with timeouts.statement_timeout(slow, 0.05):
        assert slow.hung_up()
    quick.far.setblocking(False)
    with pytest.raises(BlockingIOError):
        quick.far.recv(1)


def test_watchdog_does_not_keep_closed_socket_open() -> None:
    line, other = FakeSession(), FakeSession()
    one = timeouts.StatementWatchdog()
    for _ in range(3):
        with one.timeout(line, 60):
            pass
    with pytest.raises(ConnectionLost, match=r"did not answer within 0\.05 s"), one.timeout(line, 0.05):
        raise ConnectionLost(f"as the driver says it: {line.hung_up()}")
    with one.timeout(other, 60):
        pass
    other._near.close()
    assert other.hung_up(), "a connection that was closed stays open"


def test_timed_out_connection_is_not_reused() -> None:
    """The program was suspended after the response, for longer than the limit."""
    line, one = FakeSession(), timeouts.StatementWatchdog()
    with one.timeout(line, 0.05):
        assert line.hung_up()
    with pytest.raises(ConnectionLost, match="the connection was closed"), one.timeout(line, 60):
        pass


@pytest.mark.parametrize("end", ["let_go", "forget"])
def test_interrupted_statement_spares_other_connections(end: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ctrl-C, or the time limit of a task queue, may come just before the end of a statement is recorded."""
    one, leave = timeouts.StatementWatchdog(), timeouts._StatementTimeout.__exit__

    def interrupted(*_: object) -> None:
        monkeypatch.setattr(timeouts._StatementTimeout, "__exit__", leave)
        raise KeyboardInterrupt

    monkeypatch.setattr(timeouts._StatementTimeout, "__exit__", interrupted)
    line = FakeSession()
    with pytest.raises(KeyboardInterrupt), one.timeout(line, 0.1):
        pass
    one.release_all() if end == "let_go" else one.unwatch(line)
    line._near.close()
    others = [FakeSession() for _ in range(3)]  # one of them gets the number of the socket that was closed
    assert FakeSession().is_left_alone_for(0.5)
    assert all(other.is_left_alone_for(0) for other in others)


def test_response_at_deadline_keeps_connection() -> None:
    """The watching thread has already seen that the time is over."""
    line, watch = FakeSession(), timeouts._WatchdogThread()
    wait = timeouts._StatementTimeout(line, 60)
    with wait:
        pass
    watch._shut_down_socket(wait, time.monotonic() + 120)
    assert not wait.hung_up
    assert line.is_left_alone_for(0)


class FinalizingSet(set[Any]):
    """A set that runs ``finalizer`` during the first ``add``, as the garbage collector may at any moment."""

    def __init__(self, finalizer: Callable[[], object]) -> None:
        super().__init__()
        self._finalizers = [finalizer]

    def add(self, wait: Any) -> None:
        super().add(wait)
        if self._finalizers:
            self._finalizers.pop()()


@pytest.mark.parametrize("where", ["in the thread that speaks", "in the thread that looks at the clock"])
def test_watchdog_is_reentrant_from_finalizer(where: str, monkeypatch: pytest.MonkeyPatch) -> None:
    watch, slow = timeouts._WatchdogThread(), FakeSession()
    monkeypatch.setattr(timeouts, "_watch", watch)

    def speak() -> None:
        timeouts._StatementTimeout(slow, 0.05).__enter__()

    first = timeouts._StatementTimeout(FakeSession(), 60 if where == "in the thread that speaks" else 0.05)
    if where == "in the thread that speaks":
        watch._waits = FinalizingSet(speak)
    else:
        shut_down = timeouts.shut_down_socket

        def finalizing(fileno: int) -> None:
            monkeypatch.setattr(timeouts, "shut_down_socket", shut_down)
            speak()

        monkeypatch.setattr(timeouts, "shut_down_socket", finalizing)
    threading.Thread(target=first.__enter__, daemon=True).start()
    assert slow.hung_up()


def test_watchdog_does_not_keep_session_alive(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a session that a program drops keeps its connection, its transaction and its locks."""
    monkeypatch.setattr(timeouts, "_watch", timeouts._WatchdogThread())
    slow = FakeSession()
    with timeouts.statement_timeout(slow, 0.05):
        assert slow.hung_up()  # so the thread has seen it
    dropped = weakref.ref(slow)
    del slow
    until(lambda: dropped() is None, "the session is freed", seconds=5)


def test_timeout_does_not_mask_other_errors() -> None:
    with pytest.raises(ConnectionLost, match="by itself"), timeouts.statement_timeout(FakeSession(), 60):
        raise ConnectionLost("by itself")
    with pytest.raises(ZeroDivisionError), timeouts.statement_timeout(FakeSession(), 60):
        raise ZeroDivisionError


def test_timeouts_work_after_fork() -> None:
    with timeouts.statement_timeout(FakeSession(), 60):
        pass  # to start the thread, which the child does not inherit
    child = forking.fork()
    if not child:
        slow = FakeSession()
        with timeouts.statement_timeout(slow, 0.05):
            os._exit(0 if slow.hung_up() else 1)
    assert os.waitstatus_to_exitcode(forking.wait(child)) == 0


def test_cancellation_is_not_reported_as_a_timeout() -> None:
    async def main() -> None:
        async def waits() -> None:
            with timeouts.AsyncStatementTimeout(asyncio.get_running_loop().call_later, lambda: None, 60):
                await asyncio.Event().wait()

        task = asyncio.create_task(waits())
        await asyncio.sleep(0)
        task.cancel()
        await task

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(main())
