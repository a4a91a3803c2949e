"""Views that lock a user just after another connection has changed the rows that the login has read."""

import gc
import warnings
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import ExitStack
from functools import partial
from itertools import product
from typing import Annotated, Any

import sqlalchemy as sa
from fastapi import Depends, FastAPI
from sqlalchemy import orm
from sqlalchemy.ext import asyncio as sa_asyncio

from raftcoord import testing
from raftcoord.fastapi import AsyncSession, Session, atomic, attach

with warnings.catch_warnings(action="ignore"):  # it prefers httpx2
    from fastapi.testclient import TestClient


class Base(orm.DeclarativeBase):
    pass


class Card(Base):
    __tablename__ = "cards"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    user_id = orm.mapped_column(sa.ForeignKey("users.id"))
    wallet_id = orm.mapped_column(sa.ForeignKey("wallets.id"))
    cents = orm.mapped_column(sa.Integer)


class Wallet(Base):
    __tablename__ = "wallets"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    cents = orm.mapped_column(sa.Integer)
    cards = orm.relationship(Card)


class User(Base):
    __tablename__ = "users"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    wallet_id = orm.mapped_column(sa.ForeignKey("wallets.id"))
    wallet = orm.relationship(Wallet)
    cards = orm.relationship(Card)


USER = sa.select(User)
IS_VALID = Card.cents >= 0
_EAGER = (orm.selectinload(User.cards), orm.selectinload(User.wallet).selectinload(Wallet.cards))
_JOINED = USER.join(User.cards).options(orm.contains_eager(User.cards))
_NESTED = USER.join(User.wallet).join(Wallet.cards)
_NESTED = _NESTED.options(orm.contains_eager(User.wallet).contains_eager(Wallet.cards))
LOGINS = {
    "lazy": USER,
    "selectinload": USER.options(*_EAGER),
    "joinedload": USER.options(orm.joinedload(User.cards), orm.joinedload(User.wallet).joinedload(Wallet.cards)),
    "contains_eager": _JOINED,
    "nested contains_eager": _NESTED,
    "filtered contains_eager": _JOINED.where(IS_VALID),
    "nested filter": _NESTED.where(IS_VALID),
    "and_": USER.options(orm.selectinload(User.cards.and_(IS_VALID))),
    "criteria": USER.options(orm.with_loader_criteria(Card, IS_VALID)),
}
FILTERED = {
    "filtered contains_eager": {"cards"},
    "nested filter": {"wallet.cards"},
    "and_": {"cards"},
    "criteria": {"cards", "wallet.cards"},
}
"""The relationships that each login filters."""

_LOCK = USER.with_for_update()
LOCKS: dict[str, Callable[[Any, User], object]] = {
    "get": lambda session, user: session.get(User, user.id, with_for_update=True),
    "stream": lambda session, _: session.scalars(_LOCK.execution_options(yield_per=1)).all(),
    "refresh": lambda session, user: session.refresh(user, with_for_update={"of": User}),
    "populate_existing": lambda session, _: session.scalar(_LOCK.execution_options(populate_existing=True)),
    "expire": lambda session, user: (session.execute(sa.select(User.id).with_for_update()), session.expire(user)),
    "manual": lambda session, _: session.scalar(_LOCK.options(*_EAGER).execution_options(populate_existing=True)),
}

VIEWS: dict[str, dict[str, Any]] = {
    "default": {},
    "attempts": {"attempts": 3},
    "retry": {"attempts": 3},
    "isolation_level": {"isolation_level": "READ COMMITTED"},
    "join": {"join": True},
    "factory": {},
    "commit": {},
}
"""The options of each decorated view. Those named "retry" and "commit" do that before their lock."""
PLAIN_VIEWS = ("plain", "plain commit")
_SET_CENTS = sa.text("WITH changed AS (UPDATE cards SET cents = :cents) UPDATE wallets SET cents = :cents")


def list_related(user: User) -> dict[str, Any]:
    return {"wallet": user.wallet, "cards": user.cards[0], "wallet.cards": user.wallet.cards[0]}


def log_in(session: Any, login: str, has_cycles: bool) -> None:
    session.info["user"] = session.scalars(LOGINS[login]).unique().one()
    for each in list_related(session.info["user"]).values():
        if has_cycles:
            each.itself = each


def fail_once(session: Any, related: object) -> None:
    """Fail with a traceback whose variables include ``related``."""
    if "has_failed" not in session.info:
        session.info["has_failed"] = True
        session.execute(sa.text("DO $$ BEGIN RAISE serialization_failure; END $$"))


def list_stale(session: Any, other: sa.Connection, view: str, lock: str) -> list[str]:
    """Lock the user, and return the relationships that still have their old values."""
    user = session.info["user"]
    if view == "retry":
        fail_once(session, list_related(user))
    if view in ("commit", "plain commit"):
        sa.event.listen(session, "after_commit", lambda _: None)
        session.commit()
    assert {each.cents for each in list_related(user).values()} == {100}
    other.execute(_SET_CENTS, {"cents": 0})
    LOCKS[lock](session, user)
    return [name for name, each in list_related(user).items() if each.cents]


def create_endpoint(sessions: Any, work: Callable[..., Any]) -> Any:
    def get_session(login: str, has_cycles: bool) -> Iterator[Any]:
        with sessions() as session:
            log_in(session, login, has_cycles)
            yield session

    def endpoint(session: Annotated[Session, Depends(get_session)], lock: str) -> Any:
        return work(session, lock=lock)

    return endpoint


def create_async_endpoint(sessions: Any, work: Callable[..., Any]) -> Any:
    async def get_session(login: str, has_cycles: bool) -> AsyncIterator[Any]:
        async with sessions() as session:
            await session.run_sync(log_in, login, has_cycles)
            yield session

    async def endpoint(session: Annotated[AsyncSession, Depends(get_session)], lock: str) -> Any:
        return await session.run_sync(work, lock=lock)

    return endpoint


def collect_garbage(*_: object) -> None:
    gc.collect()


def observe(
    url: str, is_async: bool, locks: Collection[str] = LOCKS, *, collects: bool = False, has_cycles: bool = False
) -> dict[str, dict[str, list[str]]]:
    """Return the stale relationships, keyed by view and then by "login/lock".

    With ``collects``, garbage is collected before each statement; otherwise the collector is off.
    With ``has_cycles``, each related object is in a reference cycle, so only the collector can release it.
    """
    sync_url = sa.make_url(url).set(drivername="postgresql+psycopg")
    with ExitStack() as stack:
        other_engine = sa.create_engine(sync_url, isolation_level="AUTOCOMMIT", poolclass=sa.NullPool)
        other = stack.enter_context(other_engine.connect())
        Base.metadata.create_all(other_engine)
        with orm.Session(other_engine) as setup, setup.begin():
            setup.add(User(cards=[Card()], wallet=Wallet(cards=[Card()])))

        cluster = stack.enter_context(testing.cluster(resources={"users": url}))
        caller = cluster.client()
        app = FastAPI()
        web: Any = stack.enter_context(TestClient(app))
        if is_async:
            engine: Any = sa_asyncio.create_async_engine(sync_url.set(drivername="postgresql+asyncpg"))
            client = cluster.async_client()
            stack.callback(web.portal.call, engine.dispose)
            stack.callback(web.portal.call, client.close)
            plain: Any = sa_asyncio.async_sessionmaker(engine)
            ours: Any = sa_asyncio.async_sessionmaker(engine, class_=AsyncSession, client=client, timeout=60)
        else:
            engine = sa.create_engine(sync_url)
            stack.callback(engine.dispose)
            plain = orm.sessionmaker(engine)
            ours = orm.sessionmaker(engine, class_=Session, client=caller, timeout=60)
        attach(engine, "users")
        if collects:
            sa.event.listen(getattr(engine, "sync_engine", engine), "before_cursor_execute", collect_garbage)

        create = create_async_endpoint if is_async else create_endpoint
        for view in PLAIN_VIEWS:
            app.post(f"/{view}")(create(plain, partial(list_stale, other=other, view=view)))
        for view, options in VIEWS.items():
            decorate = atomic(ours if view == "factory" else None, **options)
            app.post(f"/{view}")(decorate(create(ours, partial(list_stale, other=other, view=view))))

        def post(view: str, **parameters: Any) -> Any:
            parameters["has_cycles"] = has_cycles
            other.execute(_SET_CENTS, {"cents": 100})
            gc.disable()  # a collection would hide a reference from a cycle
            if collects:
                gc.collect()
                gc.freeze()  # the collections then examine only this request's objects
            try:
                if view != "join":
                    return web.post(f"/{view}", params=parameters).raise_for_status().json()
                with caller.transaction(timeout=60, wait="completed") as tx:
                    return tx.http("users", web.post, "/join", params=parameters).json()
            finally:
                gc.enable()

        return {
            view: {f"{login}/{lock}": post(view, login=login, lock=lock) for login, lock in product(LOGINS, locks)}
            for view in (*PLAIN_VIEWS, *VIEWS)
        }
