"""The event loop keeps running while an AsyncSession waits, and a cancelled wait leaves nothing behind."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from threading import Event
from typing import Any

import pytest
from sqlalchemy import AsyncAdaptedQueuePool, event, text
from sqlalchemy.ext.asyncio import async_sessionmaker

from raftcoord import InDoubt, LocalProtocolError, Unavailable
from raftcoord.api import operations
from raftcoord.config import Config
from raftcoord.integrations.sqlalchemy import AsyncSession, Session, attach
from raftcoord.types import TxId
from tests.steps.engines import engine_of, plain_engine_of
from tests.steps.provider import Provider, charge, confirm
from tests.steps.seats import Seats, serve_seats
from tests.steps.shop import POSTGRESQL, SPEND, SQLITE, Shop
from tests.support.lost_responses import lose_next_response
from tests.support.until import async_until, until
from tests.support.waits import Waits, waits

__all__ = ["waits"]

CANCELLED_OR_NOT = pytest.mark.parametrize("is_cancelled", [False, True], ids=["waits", "cancelled"])


@pytest.fixture
def seats(config: Config, tmp_path: Path) -> Iterator[Seats]:
    with ExitStack() as stack:
        yield serve_seats(stack, config, tmp_path)


@asynccontextmanager
async def open_runner(
    shop: Shop, name: str = "orders", *, connects_late: bool = False, **session_options: Any
) -> AsyncIterator[Any]:
    """Provide a function that starts ``AsyncSession.run`` in a task. Every connection must return to the pool."""

    async def run(work: Any, **options: Any) -> Any:
        async with sessions() as session:
            return await session.run(work, operation="buy" if "key" in options else None, **options)

    engine = attach(plain_engine_of(getattr(shop, name), is_async=True, poolclass=AsyncAdaptedQueuePool), name)
    if connects_late:
        event.listen(engine.sync_engine, "checkout", lambda *_: None)
    try:
        async with shop.async_client() as client:
            sessions = async_sessionmaker(engine, class_=AsyncSession, client=client, timeout=60, **session_options)
            yield lambda work, **options: asyncio.create_task(run(work, **options))
        assert engine.pool.checkedout() == 0
    finally:
        await engine.dispose()


async def overlap(start: Any, first: Any, second: Any, waits: Waits, module: str, *, is_cancelled: bool) -> None:
    """Keep the transaction of ``first`` open until ``second`` waits in ``module``. Repeat a cancelled ``second``."""
    has_worked = asyncio.Event()
    is_awaited = Event()

    async def hold(session: AsyncSession) -> None:
        await first(session)
        has_worked.set()
        await async_until(is_awaited.is_set)

    def on_wait() -> None:
        if is_cancelled:
            waiter.get_loop().call_soon_threadsafe(waiter.cancel)
            waiter.add_done_callback(lambda _: is_awaited.set())
        else:
            is_awaited.set()

    holder = start(hold)
    await has_worked.wait()
    waits.at(module, on_wait)
    waiter = start(second)
    await holder
    if is_cancelled:
        assert waiter.cancelled()
        waiter = start(second)
    await waiter


async def spend(session: AsyncSession) -> None:
    await session.execute(text(SPEND))


async def schedule_and_spend(session: AsyncSession) -> None:
    await asyncio.gather(session.after_commit(confirm, 1), session.after_commit(confirm, 2))
    await spend(session)


@SQLITE
@CANCELLED_OR_NOT
@pytest.mark.parametrize(("work", "mails"), [(spend, 0), (schedule_and_spend, 4)])
def test_wait_for_the_write_lock(
    shop: Shop, provider: Provider, waits: Waits, work: Any, mails: int, is_cancelled: bool
) -> None:
    async def main() -> None:
        async with open_runner(shop) as start:
            await overlap(partial(start, attempts=1), work, work, waits, "client.txn.begin", is_cancelled=is_cancelled)

    asyncio.run(main())
    assert shop.spent == (2, 0)
    assert shop.run_worker() == []
    assert len(provider.mails) == mails


@POSTGRESQL
@CANCELLED_OR_NOT
def test_wait_for_the_reservation_of_a_duplicate(shop: Shop, seats: Seats, waits: Waits, is_cancelled: bool) -> None:
    async def book(session: AsyncSession) -> None:
        await session.call(seats.hall, "opera")

    async def main() -> None:
        # With an engine for the home database, the duplicate would wait for the key before its call.
        async with open_runner(shop, "stock", wait="completed") as start:
            keyed = partial(start, key="k")
            await overlap(keyed, book, book, waits, "client.txn.keyed_calls", is_cancelled=is_cancelled)

    asyncio.run(main())
    assert seats.sold == ["opera"]


@POSTGRESQL
@CANCELLED_OR_NOT
def test_wait_for_the_lease_of_a_key(shop: Shop, waits: Waits, is_cancelled: bool) -> None:
    async def do_nothing(_: AsyncSession) -> None:
        pass

    async def main() -> None:
        async with open_runner(shop, connects_late=True) as start:
            await overlap(
                partial(start, key="k"), do_nothing, spend, waits, "steps.keys.request", is_cancelled=is_cancelled
            )

    asyncio.run(main())
    assert shop.spent == (0, 0)


@POSTGRESQL
@CANCELLED_OR_NOT
def test_wait_before_a_call_is_sent_again(shop: Shop, seats: Seats, waits: Waits, is_cancelled: bool) -> None:
    async def book(session: AsyncSession) -> None:
        await spend(session)
        await session.call(seats.hall, "opera")

    async def main() -> None:
        async with open_runner(shop, wait="completed") as start:
            booking = start(book, attempts=1)
            waits.at("client.txn.calls", booking.cancel if is_cancelled else lambda: None)
            with suppress(asyncio.CancelledError):
                await booking
            assert booking.cancelled() == is_cancelled

    with lose_next_response(operations.CALL, InDoubt(TxId.new(), "the connection was lost")):
        asyncio.run(main())
    assert shop.spent == (0 if is_cancelled else 1, 0)
    if is_cancelled:
        until(lambda: shop.client.submit({seats.hall: "opera"}, wait="completed").committed, "the seat is released")
    assert seats.sold == ["opera"]


@POSTGRESQL
def test_wait_for_the_completion_of_a_repeated_request(shop: Shop, seats: Seats, waits: Waits) -> None:
    async def book(session: AsyncSession) -> None:
        await session.call(seats.hall, "opera")

    async def main() -> None:
        async with open_runner(shop, wait="completed") as start:
            await start(book, key="k")
            waits.at("client.txn.completion", lambda: None)
            with lose_next_response(operations.STATUS, Unavailable("no node responded")):
                await start(book, key="k")

    asyncio.run(main())
    assert seats.sold == ["opera"]


@POSTGRESQL
def test_wait_for_a_retry_and_for_the_undo_of_a_changed_step(shop: Shop, provider: Provider, waits: Waits) -> None:
    prices = [500, 600]

    async def buy(session: AsyncSession) -> None:
        await session.step(charge, "card", prices.pop(0))
        if prices:
            await session.execute(text("DO $$ BEGIN RAISE serialization_failure; END $$"))

    async def main() -> None:
        async with open_runner(shop) as start:
            await start(buy, key="k")

    waits.at("client.txn.retry", lambda: None)
    waits.at("steps.transaction.calls", lambda: None)
    asyncio.run(main())
    assert provider.paid == [600]


@POSTGRESQL
def test_wait_for_the_thread_of_a_cancelled_step(shop: Shop, provider: Provider, waits: Waits) -> None:
    async def buy(session: AsyncSession) -> None:
        charging = asyncio.create_task(session.step(charge, "card", 500))
        await async_until(lambda: provider.calls)
        charging.cancel()
        await asyncio.wait([charging])
        raise KeyError

    async def main() -> None:
        async with open_runner(shop) as start:
            await start(buy)

    may_return = Event()
    provider.hooks["charge"] = partial(may_return.wait, 60)
    waits.at("steps.keys.request", may_return.set)
    with pytest.raises(KeyError):
        asyncio.run(main())
    assert shop.run_worker() == []
    assert provider.paid == []


@SQLITE
@pytest.mark.usefixtures("waits")
def test_session_without_a_greenlet_is_refused_before_it_waits(shop: Shop) -> None:
    def use_session(client: Any) -> None:
        for use in (
            lambda session: session.execute(text(SPEND)),
            lambda session: session.call("hall", "opera"),
            lambda session: session.after_commit(confirm, 1),
            lambda session: session.run(lambda _: None, key="k", operation="order"),
        ):
            with Session(engine, client=client) as session, pytest.raises(LocalProtocolError, match="AsyncClient"):
                use(session)

    async def main() -> None:
        async with shop.async_client() as client:
            use_session(client)
            await asyncio.to_thread(use_session, client)

    engine = engine_of(shop.orders, "orders")
    with shop.client.transaction(timeout=60) as tx:
        shop.spend(tx)
        asyncio.run(main())
    assert shop.spent == (1, 0)
