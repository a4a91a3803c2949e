"""``client.run`` retries only when the previous attempt is certain not to have committed."""

import asyncio
import inspect
import sqlite3
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import pytest

from raftcoord import (
    AbortCause,
    Aborted,
    Client,
    InDoubt,
    LocalProtocolError,
    Overloaded,
    TxId,
    Unavailable,
    transactional,
)
from raftcoord.errors import NotYet
from raftcoord.rpc.codes import RpcError
from tests.client.scripted_node import CLUSTER, SILENCE, ClientOf, ScriptedNode, aborted, cluster, committed
from tests.client.scripted_node import client_of as async_client_of
from tests.databases.banks import SqliteBank
from tests.support.ports import CLOSED_PORT

TIMEOUT_S = 1.5
SERVING = {"node": "n1", "cluster": CLUSTER, "cluster_name": "demo", "leader": "n1"}


class Program:
    """A work function that uses a new SQLite file per attempt, to avoid leftover locks.

    ``fails`` lists the exception for each attempt, and ``txids`` records the attempts. ``leaves`` is called after each
    transaction.
    """

    def __init__(self, directory: Path, *fails: BaseException) -> None:
        self._directory = directory
        self._fails = list(fails)
        self.txids: list[TxId | None] = []
        self.leaves: Callable[[], object] = lambda: None

    def __call__(self, tx: Any) -> str:
        """Run one attempt for ``Client.run``."""
        self._add(tx, tx.borrow(self.connection(), "bank"))
        return f"attempt {len(self.txids)}"

    async def awaited(self, tx: Any) -> str:
        """Run one attempt for ``AsyncClient.run``."""
        self._add(tx, await tx.borrow(self.async_connection(), "bank"))
        return f"attempt {len(self.txids)}"

    @contextmanager
    def connection(self) -> Iterator[sqlite3.Connection]:
        path = self._directory / f"{len(self.txids) + 1}.db"
        SqliteBank(path).close()
        with closing(sqlite3.connect(path)) as connection:
            try:
                yield connection
            finally:
                self.leaves()

    @asynccontextmanager
    async def async_connection(self) -> AsyncIterator[sqlite3.Connection]:
        with self.connection() as connection:
            yield connection

    def balance(self, attempt: int) -> int:
        with closing(sqlite3.connect(self._directory / f"{attempt}.db")) as connection:
            return int(connection.execute("SELECT amount FROM accounts").fetchone()[0])

    def _add(self, tx: Any, connection: Any) -> None:
        self.txids.append(tx.txid)  # from here on the nodes decide
        connection.execute("UPDATE accounts SET amount = amount + 10 WHERE name = 'alice'")
        if self._fails:
            raise self._fails.pop(0)


def run(
    client_of: ClientOf,
    program: Program,
    scene: Callable[[ScriptedNode], None],
    *,
    timeout: float = 30.0,
    decorated: bool = False,
    bare: bool = False,
    **options: Any,
) -> Any:
    """Return the result of ``client.run`` against a node scripted by ``scene``.

    ``timeout`` applies per attempt; use TIMEOUT_S for a silent node. ``decorated`` uses ``@transactional`` instead, and
    ``bare`` omits its options.
    """

    async def play() -> Any:
        async with cluster(1) as (node,):
            node.answers |= {"node": SERVING, "complete": True, "decide": committed()}
            scene(node)
            async with client_of([node], grace=0.0) as client:
                work = program.awaited if inspect.iscoroutinefunction(client.run) else program
                if decorated:
                    decorate = transactional if bare else transactional(timeout=timeout, **options)
                    return await decorate(lambda tx, work: work(tx))(client, work)
                return await client.run(work, timeout=timeout, **options)

    return asyncio.run(play())


def first(program: Program, answer: object, later: object) -> Callable[[str, list[Any]], object]:
    """Respond with ``answer`` for the first transaction, and with ``later`` for the rest."""
    return lambda method, params: answer if params[0] == bytes(program.txids[0] or b"") else later


def healthy(node: ScriptedNode) -> None:
    pass


def test_abort_is_retried_with_new_txid(client_of: ClientOf, tmp_path: Path) -> None:
    program = Program(tmp_path)

    def scene(node: ScriptedNode) -> None:
        node.answers["decide"] = first(program, aborted("somebody resolved it"), committed())

    assert run(client_of, program, scene) == "attempt 2"
    assert len(set(program.txids)) == 2
    assert (program.balance(1), program.balance(2)) == (100, 110)


class SlowProgram(Program):
    def _add(self, tx: Any, connection: Any) -> None:
        super()._add(tx, connection)
        tx._coordinator.time_limits._deadline = tx._io.time()


def test_function_that_exceeds_timeout_is_not_retried(client_of: ClientOf, tmp_path: Path) -> None:
    program = SlowProgram(tmp_path)
    with pytest.raises(Aborted, match="pass a longer timeout") as raised:
        run(client_of, program, healthy)
    assert raised.value.cause is AbortCause.TIMEOUT
    assert len(program.txids) == 1
    assert program.balance(1) == 100


@pytest.mark.parametrize("error", [Unavailable("no node"), Overloaded("busy"), Aborted(TxId.new(), "of another")])
def test_run_retries_errors_that_changed_nothing(client_of: ClientOf, tmp_path: Path, error: Exception) -> None:
    program = Program(tmp_path, error)
    assert run(client_of, program, healthy) == "attempt 2"
    assert (program.balance(1), program.balance(2)) == (100, 110)


def test_in_doubt_resolved_as_commit_is_not_retried(client_of: ClientOf, tmp_path: Path) -> None:
    program = Program(tmp_path)

    def scene(node: ScriptedNode) -> None:
        node.answers |= {"decide": SILENCE, "resolve": committed()}

    assert run(client_of, program, scene, timeout=TIMEOUT_S) == "attempt 1"
    assert program.balance(1) == 110, "without a resolver"


@pytest.mark.parametrize("locked", ["commit", "rollback", "read-only commit", "nothing"])
def test_sqlite_connection_stays_open(tmp_path: Path, locked: str) -> None:
    """The first attempt is in doubt and aborts. A reader then locks the file during the second attempt's ending."""
    SqliteBank(path := tmp_path / "bank.db").close()
    txids: list[TxId] = []

    async def work(tx: Any) -> None:
        txids.append(tx.txid)
        where = "false" if locked == "read-only commit" else "true"
        (await tx.enlist(db, "bank")).execute(f"UPDATE accounts SET amount = amount + 10 WHERE {where}")

    def decide(method: str, params: list[Any]) -> object:
        if len(txids) == 1:
            return RpcError("in_doubt", "lost", {"txid": params[0], "final": True})
        if locked != "nothing":
            reader.executescript("BEGIN; SELECT * FROM accounts")
        return aborted("resolved") if locked == "rollback" else committed()

    async def play() -> None:
        async with cluster(1) as (node,), async_client_of([node]) as client:
            node.answers |= {"node": SERVING, "complete": True, "decide": decide, "resolve": aborted("resolved")}
            with pytest.raises(Aborted) if locked == "rollback" else nullcontext():
                await client.run(work, attempts=2)

    with closing(sqlite3.connect(path, timeout=0)) as db, closing(sqlite3.connect(path)) as reader:
        db.executescript("PRAGMA journal_mode = DELETE; PRAGMA foreign_keys = 1")
        asyncio.run(play())
        assert (len(txids), db.in_transaction, db.execute("PRAGMA foreign_keys").fetchone()) == (2, False, (1,))
        assert db.execute("SELECT count(*) FROM raftcoord_prepared").fetchone() == (locked in ("commit", "rollback"),)


def test_in_doubt_resolved_as_abort_is_retried(client_of: ClientOf, tmp_path: Path) -> None:
    program = Program(tmp_path)

    def scene(node: ScriptedNode) -> None:
        node.answers |= {"decide": first(program, SILENCE, committed()), "resolve": aborted("resolved")}

    assert run(client_of, program, scene, timeout=TIMEOUT_S) == "attempt 2"


@pytest.mark.parametrize("answer", [None, [3, "", "", 3, 7]], ids=["no node answers", "forgotten"])
def test_unresolved_in_doubt_is_raised(client_of: ClientOf, tmp_path: Path, answer: object) -> None:
    program = Program(tmp_path)

    def scene(node: ScriptedNode) -> None:
        node.answers |= {"decide": SILENCE} | ({"resolve": answer} if answer else {})

    with pytest.raises(InDoubt) as raised:
        run(client_of, program, scene, timeout=TIMEOUT_S)
    assert [raised.value.txid] == program.txids


def test_in_doubt_of_other_transaction_propagates(client_of: ClientOf, tmp_path: Path) -> None:
    other = InDoubt(TxId.new(), "of a submit inside the function")
    program = Program(tmp_path, other)

    def scene(node: ScriptedNode) -> None:
        node.answers["resolve"] = committed()

    with pytest.raises(InDoubt) as raised:
        run(client_of, program, scene)
    assert raised.value is other
    assert program.balance(1) == 100


@pytest.mark.parametrize(
    "error",
    [ZeroDivisionError(), LocalProtocolError("it has committed"), NotYet("first this"), sqlite3.IntegrityError("no")],
    ids=lambda error: type(error).__name__,
)
def test_other_exceptions_are_not_retried(client_of: ClientOf, tmp_path: Path, error: Exception) -> None:
    program = Program(tmp_path, error)
    with pytest.raises(type(error)) as raised:
        run(client_of, program, healthy)
    assert raised.value is error
    assert (len(program.txids), program.balance(1)) == (1, 100)


def test_pool_release_error_does_not_hide_outcome(
    client_of: ClientOf, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    program = Program(tmp_path)

    def leave() -> None:
        raise Unavailable("the pool is closed")

    program.leaves = leave
    assert run(client_of, program, healthy) == "attempt 1"
    assert program.balance(1) == 110
    with pytest.raises(InDoubt):
        run(client_of, program, lambda node: node.answers.update(decide=SILENCE), timeout=TIMEOUT_S)
    assert caplog.text.count("could not be returned to its pool") == 2


def test_borrowed_connection_is_returned_after_decision(client_of: ClientOf, tmp_path: Path) -> None:
    program, heard = Program(tmp_path), []
    program.leaves = lambda: heard.append("given back")

    def scene(node: ScriptedNode) -> None:
        node.answers["decide"] = lambda method, params: heard.append(method) or committed()

    run(client_of, program, scene)
    assert heard == ["decide", "given back"]


def test_last_error_is_raised_when_attempts_run_out(client_of: ClientOf, tmp_path: Path) -> None:
    program = Program(tmp_path)

    def scene(node: ScriptedNode) -> None:
        node.answers["decide"] = aborted("resolved")

    with pytest.raises(Aborted, match="resolved") as raised:
        run(client_of, program, scene, attempts=2)
    assert raised.value.__notes__ == ["given up after 2 attempts"]
    assert raised.value.cause is AbortCause.OTHER
    assert len(program.txids) == 2


def test_transactional_function_is_retried(client_of: ClientOf, tmp_path: Path) -> None:
    assert run(client_of, Program(tmp_path, Unavailable("no node")), healthy, decorated=True) == "attempt 2"
    (tmp_path / "again").mkdir()
    with pytest.raises(Unavailable) as raised:
        run(client_of, Program(tmp_path / "again", *[Unavailable("no node")] * 3), healthy, decorated=True, attempts=2)
    assert raised.value.__notes__ == ["given up after 2 attempts"]


def test_transactional_works_without_parentheses(client_of: ClientOf, tmp_path: Path) -> None:
    assert run(client_of, Program(tmp_path), healthy, decorated=True, bare=True) == "attempt 1"


@pytest.mark.parametrize("attempts", [0, -1, 1.5, True, "3"])
def test_invalid_attempts_is_rejected(client_of: ClientOf, tmp_path: Path, attempts: object) -> None:
    program = Program(tmp_path)
    with pytest.raises(LocalProtocolError, match=f"attempts must be an integer of at least 1, got {attempts!r}"):
        run(client_of, program, healthy, attempts=attempts)
    assert not program.txids


def test_sqlite_busy_error_is_retried(client_of: ClientOf, tmp_path: Path) -> None:
    """The error is recognized by its sqlite3 code, because the connection is not enlisted."""
    file = tmp_path / "other.db"
    with closing(sqlite3.connect(file, isolation_level=None)) as writer:
        writer.execute("BEGIN IMMEDIATE")
        with pytest.raises(sqlite3.OperationalError) as busy, closing(sqlite3.connect(file, timeout=0)) as other:
            other.execute("BEGIN IMMEDIATE")
    program = Program(tmp_path, busy.value)
    assert run(client_of, program, healthy) == "attempt 2"


async def asynchronous(tx: object) -> None:
    raise AssertionError


def lazy(tx: object) -> Iterator[int]:
    yield 1


@pytest.mark.parametrize(
    ("work", "what_to_do"),
    [
        (asynchronous, "use AsyncClient"),
        (lambda tx: asynchronous(tx), "use AsyncClient"),
        (lazy, "use `return`"),
        (lambda tx: lazy(tx), "return a list"),
    ],
)
def test_function_whose_body_did_not_run_is_rejected(work: Callable[[Any], Any], what_to_do: str) -> None:
    with (
        Client.from_addresses([f"127.0.0.1:{CLOSED_PORT}"]) as client,
        pytest.raises(LocalProtocolError, match=what_to_do),
    ):
        client.run(work)


def test_error_names_decorated_function() -> None:
    @transactional
    async def buy(tx: Any) -> None:
        pass

    with (
        Client.from_addresses(["127.0.0.1:1"]) as client,
        pytest.raises(LocalProtocolError, match=r"\.buy is asynchronous"),
    ):
        buy(client)
