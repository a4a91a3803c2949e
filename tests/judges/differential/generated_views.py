"""Generates FastAPI endpoints that use a login's objects, and runs each with and without ``@atomic``.

Another connection can change the rows after the login.
"""

import gc
import random
import warnings
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack
from typing import Annotated, Any, NamedTuple
from unittest.mock import patch
from uuid import uuid4

import sqlalchemy as sa
from fastapi import Depends, FastAPI
from sqlalchemy import orm
from sqlalchemy.ext import asyncio as sa_asyncio

from raftcoord import LocalProtocolError, testing
from raftcoord.fastapi import AsyncSession, Session, atomic, attach
from raftcoord.integrations.sqlalchemy import restarts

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
    wallet = orm.relationship("Wallet", back_populates="cards")


class Wallet(Base):
    __tablename__ = "wallets"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    cents = orm.mapped_column(sa.Integer)
    cards = orm.relationship(Card, back_populates="wallet", order_by=Card.id)


class User(Base):
    __tablename__ = "users"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    wallet_id = orm.mapped_column(sa.ForeignKey("wallets.id"))
    cents = orm.mapped_column(sa.Integer)
    notes = orm.mapped_column(sa.JSON)
    wallet = orm.relationship(Wallet)
    cards = orm.relationship(Card, order_by=Card.id)


class Order(Base):
    __tablename__ = "orders"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    user_id = orm.mapped_column(sa.ForeignKey("users.id"))
    user = orm.relationship(User)


_RESET = """
    DELETE FROM orders; DELETE FROM cards; DELETE FROM users; DELETE FROM wallets;
    INSERT INTO wallets VALUES (1, 100);
    INSERT INTO users VALUES (1, 1, 100, '{}');
    INSERT INTO orders VALUES (1, 1);
    INSERT INTO cards VALUES (1, 1, NULL, 100), (2, 1, NULL, -1), (3, NULL, 1, 100), (4, NULL, 1, -1), (5, NULL, 1, 7)
"""

USER = sa.select(User)
IS_VALID = Card.cents >= 0
_EAGER = (orm.selectinload(User.cards), orm.selectinload(User.wallet).selectinload(Wallet.cards))
_JOINED = USER.join(User.cards).options(orm.contains_eager(User.cards))
_NESTED = USER.join(User.wallet).join(Wallet.cards)
_NESTED = _NESTED.options(orm.contains_eager(User.wallet).contains_eager(Wallet.cards))
LOGINS = {
    "user": USER,
    "lazy": USER,
    "selectinload": USER.options(*_EAGER),
    "joinedload": USER.options(orm.joinedload(User.cards), orm.joinedload(User.wallet).joinedload(Wallet.cards)),
    "contains_eager": _JOINED,
    "criteria": USER.options(*_EAGER, orm.with_loader_criteria(Card, IS_VALID)),
    "criteria for later loads": USER.options(orm.with_loader_criteria(Card, IS_VALID)),
    "and_ for later loads": USER.options(orm.lazyload(User.cards.and_(IS_VALID))),
    "filtered contains_eager": _JOINED.where(IS_VALID),
    "filtered by text": _JOINED.where(sa.text("cards.cents >= 0")),
    "filtered nested contains_eager": _NESTED.where(IS_VALID),
    "filtered and_": USER.options(orm.selectinload(User.cards.and_(IS_VALID))),
    "filtered nested and_": USER.options(orm.selectinload(User.wallet).selectinload(Wallet.cards.and_(IS_VALID))),
    "filtered set_committed_value": USER,
}

WRITES = {
    "nothing": "SELECT 1",
    "other row": "INSERT INTO orders VALUES (2, 1)",
    "user": "UPDATE users SET cents = 0",
    "JSON": """UPDATE users SET notes = '{"other": 1}'""",
    "related rows": "UPDATE wallets SET cents = 0; UPDATE cards SET cents = 0 WHERE cents > 0",
    "new members": "INSERT INTO cards VALUES (6, 1, 1, 50)",
}
"""The other connection's statements."""


def _change_notes(session: Any, user: User) -> None:
    user.notes["gifts"] = user.notes.get("gifts", 0) + 1


def _add_card(session: Any, cards: list[Card]) -> None:
    session.info["added"] = session.info.get("added", 10) + 1
    cards.append(Card(id=session.info["added"], cents=1))


def _delete_card(session: Any, user: User) -> None:
    for each in user.wallet.cards:
        if each.id == 5 and not sa.inspect(each).was_deleted:
            each.cents = each.wallet.cents  # the card is then modified, and refers to its wallet
            session.delete(each)


def _read(session: Any, user: User) -> list[Any]:
    cards = [sorted([each.id, each.cents] for each in owner.cards) for owner in (user, user.wallet)]
    return [user.cents, dict(user.notes), user.wallet.cents, *cards]


def _flag_notes(session: Any, user: User) -> None:
    if user.notes is not None:
        orm.attributes.flag_modified(user, "notes")


Action = Callable[[Any, User], object]
ACTIONS: dict[str, Action] = {
    "read": _read,
    "debit user": lambda _, user: setattr(user, "cents", user.cents - 10),
    "debit wallet": lambda _, user: setattr(user.wallet, "cents", user.wallet.cents - 10),
    "change JSON": _change_notes,
    "change the login's JSON": lambda session, _: session.info["notes"].update(held=True),
    "flag JSON": _flag_notes,
    "add card": lambda session, user: _add_card(session, user.cards),
    "add card to wallet": lambda session, user: _add_card(session, user.wallet.cards),
    "delete card": _delete_card,
    "hold wallet": lambda session, user: session.info.update(wallet=user.wallet),
    "flush": lambda session, _: session.flush(),
    "commit": lambda session, _: session.commit(),
}


def _lock(query: Any, **options: Any) -> Action:
    return lambda session, _: bool(session.scalars(query.execution_options(**options)).unique().all())


_LOCK = USER.with_for_update(of=User)
_ORDER = sa.select(Order).with_for_update(of=Order)
GUIDE_LOCKS: dict[str, Action] = {
    "named relationships": _lock(_LOCK.options(*_EAGER), populate_existing=True),
    "get with populate_existing": lambda session, _: bool(
        session.get(User, 1, with_for_update=True, populate_existing=True)
    ),
    "order with populate_existing": _lock(_ORDER.options(orm.joinedload(Order.user)), populate_existing=True),
    "refresh": lambda session, user: session.refresh(user, ["cents"], with_for_update=True),
    "primary key": _lock(sa.select(User.id).with_for_update()),
    "other class": _lock(_ORDER),
}
OTHER_LOCKS: dict[str, Action] = {
    "get": lambda session, _: bool(session.get(User, 1, with_for_update=True)),
    "Query": lambda session, _: bool(session.query(User).with_for_update().all()),
    "select": _lock(_LOCK),
    "alias": _lock(sa.select(orm.aliased(User)).with_for_update()),
    "wallet": _lock(sa.select(Wallet).with_for_update()),
    "cards": _lock(sa.select(Card).with_for_update()),
    "joinedload from order": _lock(_ORDER.options(orm.joinedload(Order.user))),
    "selectinload from order": _lock(_ORDER.options(orm.selectinload(Order.user))),
}

OPTIONS: dict[str, dict[str, Any]] = {
    "default": {},
    "key": {"key": "Idempotency-Key", "scope": None},
    "retry": {"attempts": 2},
    "isolation_level": {"isolation_level": "READ COMMITTED"},
    "join": {"join": True},
}
"""The decorator's options. The engine's own level is READ UNCOMMITTED, which PostgreSQL treats as READ COMMITTED."""


class View(NamedTuple):
    seed: int
    options: str
    login: str
    write: str
    actions: list[str]
    fails_after: int
    """With the options "retry", the number of actions before the first attempt's conflict."""


def generate(seed: int, locks: dict[str, Action]) -> View:
    rng = random.Random(seed)
    actions = rng.choices(list(ACTIONS), k=rng.randint(1, 5))
    for _ in range(rng.randint(1, 2)):
        actions.insert(rng.randint(0, len(actions)), rng.choice(list(locks)))
    choices = [rng.choice(list(each)) for each in (OPTIONS, LOGINS, WRITES)]
    return View(seed, choices[0], choices[1], choices[2], [*actions, "read"], rng.randint(0, len(actions)))


class Site(ExitStack):
    """An application with one plain endpoint, and a decorated one for each entry of OPTIONS."""

    def __init__(self, url: str, *, is_async: bool) -> None:
        super().__init__()
        sync_url = sa.make_url(url).set(drivername="postgresql+psycopg")
        other_engine = sa.create_engine(sync_url, isolation_level="AUTOCOMMIT", poolclass=sa.NullPool)
        Base.metadata.create_all(other_engine)
        self._other = self.enter_context(other_engine.connect())
        self._other.exec_driver_sql("SET synchronous_commit = off")
        cluster = self.enter_context(testing.cluster(resources={"users": url}))
        self._caller = cluster.client()
        app = FastAPI()
        self._web: Any = self.enter_context(TestClient(app))
        level = "READ UNCOMMITTED"
        if is_async:
            async_url = sync_url.set(drivername="postgresql+psycopg_async")
            engine: Any = sa_asyncio.create_async_engine(async_url, isolation_level=level)
            client = cluster.async_client()
            self.callback(self._web.portal.call, engine.dispose)
            self.callback(self._web.portal.call, client.close)
            plain: Any = sa_asyncio.async_sessionmaker(engine)
            ours: Any = sa_asyncio.async_sessionmaker(engine, class_=AsyncSession, client=client, timeout=60)
        else:
            engine = sa.create_engine(sync_url, isolation_level=level)
            self.callback(engine.dispose)
            plain = orm.sessionmaker(engine)
            ours = orm.sessionmaker(engine, class_=Session, client=self._caller, timeout=60)
        attach(engine, "users")
        create = self._create_async_endpoint if is_async else self._create_endpoint
        app.post("/plain")(create(plain))
        for name, options in OPTIONS.items():
            app.post(f"/{name}")(atomic(**options)(create(ours)))

    def compare(self, view: View) -> str:
        """Return "equal", "refused" or "503". Otherwise, return a description of the difference."""
        expected = self._post(view, "plain")
        with patch.object(restarts, "_streaks", {}):  # each view stands for another application
            observed = self._post(view, view.options)
            if observed[0] == "503" and view.options == "isolation_level" and view.write in ("nothing", "other row"):
                observed = self._post(view, view.options)
        if observed == expected:
            return "equal"
        result, rows = observed
        if result in ("refused", "503") and rows == self._rows_before_view:
            return str(result)
        return f"\n  expected {expected}\n  observed {observed}"

    def _post(self, view: View, path: str) -> tuple[Any, list[Any]]:
        self._other.exec_driver_sql(_RESET)
        self._view, self._must_fail = view, path == "retry"
        headers = {"Idempotency-Key": str(uuid4())}
        gc.disable()  # whether an object is reloaded would depend on the time of a collection
        try:
            if path == "join":
                with self._caller.transaction(timeout=60, wait="completed") as tx:
                    response = tx.http("users", self._web.post, "/join")
            else:
                response = self._web.post(f"/{path}", headers=headers)
            result = response.json() if response.status_code == 200 else str(response.status_code)
        except LocalProtocolError:
            result = "refused"
        finally:
            gc.enable()
        return result, self._read_rows()

    def _read_rows(self) -> list[Any]:
        return [self._other.execute(each.select().order_by(each.c.id)).all() for each in Base.metadata.sorted_tables]

    def _log_in(self, session: Any) -> None:
        login = self._view.login
        user = session.scalars(LOGINS[login]).unique().one()
        if login == "lazy":
            _read(session, user)
        if login == "filtered set_committed_value":
            cards = session.scalars(sa.select(Card).filter_by(user_id=1).where(IS_VALID)).all()
            orm.attributes.set_committed_value(user, "cards", cards)
        session.info.update(user=user, notes=user.notes)
        self._other.exec_driver_sql(WRITES[self._view.write])
        self._rows_before_view = self._read_rows()

    def _run(self, session: Any) -> list[Any]:
        seen = []
        for name in "added", "wallet":  # these stand for the view's local variables
            session.info.pop(name, None)
        for number, name in enumerate(self._view.actions):
            if self._must_fail and number == self._view.fails_after:
                self._must_fail = False
                session.execute(sa.text("DO $$ BEGIN RAISE serialization_failure; END $$"))
            seen.append((ACTIONS | GUIDE_LOCKS | OTHER_LOCKS)[name](session, session.info["user"]))
        session.commit()
        return seen

    def _create_endpoint(self, sessions: Any) -> Any:
        def get_session() -> Iterator[Any]:
            with sessions() as session:
                self._log_in(session)
                yield session

        def endpoint(session: Annotated[Session, Depends(get_session)]) -> Any:
            return self._run(session)

        return endpoint

    def _create_async_endpoint(self, sessions: Any) -> Any:
        async def get_session() -> AsyncIterator[Any]:
            async with sessions() as session:
                await session.run_sync(self._log_in)
                yield session

        async def endpoint(session: Annotated[AsyncSession, Depends(get_session)]) -> Any:
            return await session.run_sync(self._run)

        return endpoint
