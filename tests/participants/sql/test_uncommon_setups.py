"""Participants work with uncommon classes, privileges and pools."""

from contextlib import closing
from typing import Any

import psycopg
import pydantic
import sqlalchemy as sa
from sqlalchemy.orm import sessionmaker

from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId
from tests.support.new_process import NewProcess


class Shop(DatabaseParticipant):
    def reserve(self, db: Any, order: Any) -> None: ...

    def confirm(self, db: Any, order: Any) -> None: ...

    def cancel(self, db: Any, order: Any) -> None: ...


def sell_to_a_new_member() -> list[bool]:
    """Return whether ``reserve`` and ``confirm`` see a discount, which only later orders of the customer get."""
    members = set()
    seen = []

    class Order(pydantic.BaseModel, extra="forbid"):
        customer: str
        _discount: int = pydantic.PrivateAttr()

        @pydantic.model_validator(mode="after")
        def apply_discount(self) -> Order:
            if self.customer in members:
                self._discount = 10
            return self

    class Club(Shop):
        payload = Order

        def reserve(self, db: Any, order: Order) -> None:
            self.confirm(db, order)
            members.add(order.customer)

        def confirm(self, db: Any, order: Order) -> None:
            seen.append(getattr(order, "_discount", None) == 10)

    txid = TxId.new()
    with closing(Club("club", "sqlite:///club.db")) as club:
        club.prepare(txid, {"customer": "ann"})
        club.commit(txid)
    return seen


def test_unset_private_attribute_stays_unset(in_new_process: NewProcess) -> None:
    assert in_new_process(sell_to_a_new_member) == [False, False]


def confirm_after_gaining_a_default() -> list[int]:
    def define_order(discount: Any) -> type:
        return type("Order", (pydantic.BaseModel,), {"model_config": {"extra": "forbid"}, "_discount": discount})

    seen = []

    class Before(Shop):
        payload = define_order(pydantic.PrivateAttr())

    class After(Shop):
        payload = define_order(pydantic.PrivateAttr(0))

        def confirm(self, db: Any, order: Any) -> None:
            seen.append(order._discount)

    txid = TxId.new()
    with closing(Before("club", "sqlite:///club.db")) as before:
        before.prepare(txid, {})
    with closing(After("club", "sqlite:///club.db")) as after:
        after.commit(txid)
    return seen


def test_unset_private_attribute_receives_its_new_default(in_new_process: NewProcess) -> None:
    assert in_new_process(confirm_after_gaining_a_default) == [0]


def refuse_without_reading_the_catalog(url: str) -> str:
    class Strict(Shop):
        def reserve(self, db: Any, order: Any) -> None:
            try:
                db.execute("SELECT %s::int", [order])
            except psycopg.DataError:
                raise VoteNo("not a number") from None

    Strict("shop", url).close()
    with psycopg.connect(url, autocommit=True) as admin:
        admin.execute("REVOKE SELECT ON pg_catalog.pg_prepared_statements FROM PUBLIC")
        admin.execute("GRANT ALL ON raftcoord_branches, raftcoord_participants TO pg_signal_backend")
    with closing(Strict("shop", url, configure=lambda db: db.execute("SET ROLE pg_signal_backend"))) as shop:
        return shop.prepare(TxId.new(), "x").reason


def test_refusal_needs_no_access_to_the_prepared_statements(
    in_new_process: NewProcess, postgresql: DatabaseServer
) -> None:
    assert in_new_process(refuse_without_reading_the_catalog, postgresql) == "not a number"


def inspect_pool_subclass(url: str) -> list[Any]:
    """Return the schemas of two requests, and the number of connections that they use."""

    class SchemaPool(sa.NullPool):
        def connect(self) -> Any:
            connection = super().connect()
            connection.cursor().execute("CREATE SCHEMA IF NOT EXISTS app; SET search_path = app")
            connection.commit()
            return connection

    schemas = []
    pids = set()

    class Probe(Shop):
        def reserve(self, session: Any, order: Any) -> None:
            schemas.append(session.scalar(sa.func.current_schema()))
            pids.add(session.scalar(sa.func.pg_backend_pid()))

    engine = sa.create_engine(url.replace("postgresql:", "postgresql+psycopg:"), poolclass=SchemaPool)
    with closing(Probe("shop", SqlAlchemyDatabase(sessionmaker(engine)))) as shop:
        shop.prepare(TxId.new(), None)
        shop.prepare(TxId.new(), None)
    return [*schemas, len(pids)]


def test_subclass_of_null_pool_sets_its_connections_up(in_new_process: NewProcess, postgresql: DatabaseServer) -> None:
    assert in_new_process(inspect_pool_subclass, postgresql) == ["app", "app", 1]
