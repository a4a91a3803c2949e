"""A transaction that starts inside another one is refused, unless it is independent of the outer one's outcome."""

import asyncio
import multiprocessing
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import transaction
from sqlalchemy import create_engine, event, text
from sqlalchemy.orm import sessionmaker

import raftcoord
from raftcoord import AsyncClient, Client, LocalProtocolError, testing
from raftcoord._internal.enclosures import refuse_if_nested
from raftcoord._internal.env import wall_ms
from raftcoord.integrations import zope
from raftcoord.integrations.sqlalchemy import Session, attach
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.steps import DatabaseStep, RemoteStep
from raftcoord.testing.one_node import OneNodeCluster

PAYMENT = {"bank": 300}
reserved: list[int] = []


class Bank(DatabaseParticipant):
    def reserve(self, db: Any, cents: Any) -> None:
        if not cents:
            raise VoteNo("nothing to pay")
        reserved.append(cents)

    def confirm(self, db: Any, cents: Any) -> None: ...

    def cancel(self, db: Any, cents: Any) -> None: ...


@pytest.fixture(scope="module")
def shop_url(tmp_path_factory: pytest.TempPathFactory) -> str:
    path = tmp_path_factory.mktemp("nested") / "shop.db"
    path.touch()
    return f"sqlite:///{path}"


@pytest.fixture(scope="module")
def cluster(shop_url: str) -> Iterator[OneNodeCluster]:
    with testing.cluster({"shop": shop_url}) as made:
        made.serve(lambda: Bank("bank", f"{shop_url}-bank"), "bank")
        yield made


@pytest.fixture(scope="module")
def client(cluster: OneNodeCluster) -> Client:
    return cluster.client()


@pytest.fixture(scope="module")
def sessions(client: Client, shop_url: str) -> Iterator[Any]:
    engine = attach(create_engine(shop_url), "shop")
    yield sessionmaker(engine, class_=Session, client=client)
    engine.dispose()


@pytest.fixture(autouse=True)
def _nothing_reserved() -> None:
    reserved.clear()


def is_refused() -> Any:
    return pytest.raises(LocalProtocolError, match=r"cannot start inside .* raftcoord\.separately\(\)")


def pay(tx: Any) -> None:
    tx.call("bank", 300)


def pay_in_block(block: Any) -> None:
    with block as tx:
        pay(tx)


def pay_with_zope(client: Client) -> None:
    with (manager := transaction.TransactionManager()):
        pay(zope.join(client, manager))


def pay_in_session_run(sessions: Any) -> None:
    with sessions() as session:
        session.run(pay)


INNER: dict[str, Callable[[Client, Any], object]] = {
    "submit": lambda client, _: client.submit(PAYMENT),
    "keyed submit": lambda client, _: client.submit(PAYMENT, key="inner", created_ms=wall_ms()),
    "saga": lambda client, _: client.saga(PAYMENT),
    "submit_many": lambda client, _: list(client.submit_many([PAYMENT])),
    "run": lambda client, _: client.run(pay),
    "keyed run": lambda client, _: client.run(pay, key="inner"),
    "transactional": lambda client, _: raftcoord.transactional(pay)(client),
    "transaction": lambda client, _: pay_in_block(client.transaction()),
    "session.run": lambda _, sessions: pay_in_session_run(sessions),
    "session": lambda _, sessions: pay_in_block(sessions.begin()),
    "zope": lambda client, _: pay_with_zope(client),
}


@pytest.mark.parametrize("inner", INNER)
def test_inner_transaction_runs_only_separately(client: Client, sessions: Any, inner: str) -> None:
    with client.transaction():
        with is_refused():
            INNER[inner](client, sessions)
        assert reserved == []
        with raftcoord.separately():
            INNER[inner](client, sessions)
        with is_refused():
            INNER[inner](client, sessions)
    assert reserved == [300]


def test_each_kind_of_block_refuses_any_client(cluster: OneNodeCluster, client: Client, sessions: Any) -> None:
    other = cluster.client()

    def submit(_: object) -> None:
        with is_refused():
            other.submit(PAYMENT)

    client.run(submit)
    raftcoord.transactional(submit)(client)
    with sessions() as session:
        session.run(submit)
    with (manager := transaction.TransactionManager()):
        submit(zope.join(client, manager))
    with sessions.begin() as session:
        submit(session.execute(text("SELECT 1")))
    with client.transaction(), raftcoord.separately():
        client.run(submit)
    assert reserved == []
    assert other.submit(PAYMENT)


def test_plain_session_is_a_block_from_its_first_call(client: Client, sessions: Any) -> None:
    with sessions() as session:
        session.execute(text("SELECT 1"))
        assert client.submit(PAYMENT)
        pay(session)
        with is_refused():
            client.submit(PAYMENT)
        event.listen(session, "after_commit", lambda _: client.submit(PAYMENT))
        session.commit()
    assert reserved == [300] * 3


def test_block_can_read_lock_and_use_other_threads(client: Client, sessions: Any) -> None:
    with client.transaction(), ThreadPoolExecutor() as threads, client.lock("stock"), sessions.begin() as session:
        assert session.scalar(text("SELECT 1")) == 1
        outcome = threads.submit(client.submit, PAYMENT).result()
        assert client.status(outcome.txid).state is raftcoord.State.COMMITTED


def test_step_undo_and_task_can_submit(cluster: OneNodeCluster, client: Client) -> None:
    step = raftcoord.step(name="submits")(lambda key, cents: client.submit({"bank": cents}) and cents)
    step.undo(lambda key, cents: client.submit({"bank": -cents}))
    task = raftcoord.task(name="submits-later")(lambda key: client.submit({"bank": 3}))
    with client.transaction() as tx:
        with pytest.raises(ZeroDivisionError), tx.savepoint():
            tx.step(step, 1) / 0
        tx.step(step, 2)
        tx.after_commit(task)
    cluster.settle()
    assert reserved == [1, -1, 2, 3]


def test_tasks_are_refused_until_the_block_ends(cluster: OneNodeCluster, client: Client) -> None:
    asyncio.run(start_tasks_in_block(cluster, client))


async def start_tasks_in_block(cluster: OneNodeCluster, client: Client) -> None:
    has_ended = asyncio.Event()

    async def submit_later() -> Any:
        await has_ended.wait()
        return await async_client.submit(PAYMENT)

    async def enter_block() -> None:
        async with async_client.transaction():
            pass

    async def submit_many() -> None:
        async_client.submit_many([PAYMENT])

    async with AsyncClient.from_config(cluster.config) as async_client:
        async with async_client.transaction():
            later = asyncio.create_task(submit_later())
            for call in (
                async_client.submit(PAYMENT),
                async_client.saga(PAYMENT),
                async_client.run(lambda tx: tx.call("bank", 300)),
                enter_block(),
                submit_many(),
                asyncio.to_thread(client.submit, PAYMENT),
            ):
                with is_refused():
                    await asyncio.gather(call)
            assert reserved == []
            with raftcoord.separately():
                independent = asyncio.create_task(async_client.submit(PAYMENT))
            assert await independent
        has_ended.set()
        assert await later


@pytest.mark.skipif("fork" not in multiprocessing.get_all_start_methods(), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_is_outside_the_block(client: Client) -> None:
    with client.transaction():
        child = multiprocessing.get_context("fork").Process(target=refuse_if_nested, args=["submit()"])
        child.start()
        child.join()
    assert child.exitcode == 0


@pytest.mark.parametrize(
    ("base", "first", "second", "first_allows_keys"),
    [
        (DatabaseParticipant, "reserve", "cancel", False),
        (DatabaseParticipant, "reserve", "confirm", False),
        (DatabaseStep, "do", "undo", False),
        (RemoteStep, "do", "undo", True),
    ],
)
@pytest.mark.parametrize("is_async", [False, True])
def test_participant_needs_a_key_and_cannot_submit_before_its_vote(
    cluster: OneNodeCluster,
    client: Client,
    shop_url: str,
    base: Any,
    first: str,
    second: str,
    first_allows_keys: bool,
    is_async: bool,
) -> None:
    name, created_ms = f"{base.__name__[:9]}-{second}-{is_async}".lower(), wall_ms()
    accepted: list[bool] = []

    def try_submits(self: object, connection: object, payload: object, result: object = None) -> None:
        for options in ({}, {"key": f"{name} {len(accepted)}", "created_ms": created_ms}):
            try:
                accepted.append(bool(client.submit(PAYMENT, **options)))
            except LocalProtocolError:
                accepted.append(False)
        with raftcoord.separately():
            accepted.append(bool(client.submit(PAYMENT)))

    async def try_in_loop(self: object, connection: object, payload: object, result: object = None) -> None:
        await asyncio.to_thread(try_submits, self, connection, payload)

    functions = dict.fromkeys((first, "confirm", "cancel", "undo"), try_in_loop if is_async else try_submits)
    cluster.serve(lambda: type("Shop", (base,), functions)(name, f"{shop_url}-{name}"), name)
    steps = {name: None} if second == "confirm" else {name: None, "bank": 0}
    assert bool(client.saga(steps, wait="completed", timeout=30)) is (second == "confirm")
    assert accepted == [False, first_allows_keys, True, False, True, True]
