"""Existing code with a scoped session runs inside the branch's transaction, or its call fails and stores nothing."""

import contextvars
import gc
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from flask import Flask, g
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import orm

import raftcoord
from raftcoord import Client
from raftcoord._internal.env import wall_ms
from raftcoord.integrations.sqlalchemy import adopt
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.interface import Prepare
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase
from raftcoord.types import TxId, Vote, VoteKind
from tests.databases.banks import new_database


class Service:
    """A Flask application with sales in its default database, and a log in another one."""

    def __init__(self, url: str, directory: Path) -> None:
        self.app = Flask("shop")
        self.app.config["SQLALCHEMY_DATABASE_URI"] = url
        self.app.config["SQLALCHEMY_BINDS"] = {"logs": f"sqlite:///{directory}/logs.db"}
        self.db = db = SQLAlchemy(self.app)

        class Sale(db.Model):  # type: ignore[name-defined]
            name = db.Column(db.String(40), primary_key=True)

        class Log(db.Model):  # type: ignore[name-defined]
            __bind_key__ = "logs"
            name = db.Column(db.String(40), primary_key=True)

        @self.app.teardown_appcontext
        def sell_at_teardown(error: object) -> None:
            if "last" in g:
                self.sell(g.last)

        self.sale = Sale
        self.log = Log
        with self.app.app_context():
            db.create_all()
            self.engines = dict(db.engines)
        self.database = SqlAlchemyDatabase(db.session, context=self.app.app_context)

    def sell(self, name: str) -> None:
        self.db.session.add(self.sale(name=name))
        self.db.session.commit()

    def take_rows(self) -> list[str]:
        """Delete and return the rows of both databases."""
        found = []
        for key, model in ((None, self.sale), ("logs", self.log)):
            with self.engines[key].begin() as connection:
                found += sorted(connection.scalars(sa.select(model.name)))
                connection.execute(sa.delete(model))
        return found

    def order(self, function: Callable[[Service], object], *, is_refused: bool = False) -> Any:
        service = self

        class Shop(DatabaseParticipant):
            def reserve(self, session: Any, payload: Any) -> None:
                assert session is service.db.session()
                function(service)
                if is_refused:
                    raise VoteNo("sold out")

            def confirm(self, session: Any, payload: Any) -> None: ...

            def cancel(self, session: Any, payload: Any) -> None: ...

        with closing(Shop("shop", self.database)) as shop:
            ((_, vote),) = shop.run([Prepare(TxId.new(), None, wall_ms() + 30_000)])
        return vote


@pytest.fixture(params=["sqlite", "postgresql"])
def service(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Service]:
    url = f"sqlite:///{tmp_path}/shop.db"
    if request.param == "postgresql":
        url = request.getfixturevalue("postgresql").create_database(new_database()).replace(":", "+psycopg:", 1)
    made = Service(url, tmp_path)
    yield made
    for engine in made.engines.values():
        assert engine.pool.checkedout() == 0
        engine.dispose()


# -- code that stays in the transaction


def commit_and_query(service: Service) -> None:
    service.sell("tea")
    service.sale.query.filter_by(name="tea").with_for_update().one().name = "coffee"


def roll_back_a_duplicate(service: Service) -> None:
    service.sell("tea")
    try:
        service.db.session.execute(sa.insert(service.sale).values(name="tea"))
    except sa.exc.IntegrityError:
        service.db.session.rollback()
    service.sell("coffee")


def use_a_later_listener(service: Service) -> None:
    def audit(session: orm.Session, *_: object) -> None:
        session.add(service.sale(name="audit"))

    sa.event.listen(service.db.session, "before_flush", audit)
    service.sell("tea")
    sa.event.remove(service.db.session, "before_flush", audit)


def name_the_engine(service: Service) -> None:
    arguments = {"bind": service.db.engine}
    service.db.session.execute(sa.insert(service.sale).values(name="tea"), bind_arguments=arguments)
    service.db.session.connection(bind_arguments=arguments).execute(sa.insert(service.sale).values(name="coffee"))
    service.db.session.commit()


def remove_at_the_end(service: Service) -> None:
    service.sell("tea")
    service.db.session.remove()


def read_another_bind(service: Service) -> None:
    service.sell(f"{service.log.query.count()} {service.db.session.get(service.log, 'x')}")


def read_configuration_in_nested_context(service: Service) -> None:
    with service.app.app_context():
        name = service.db.engine.name
    service.sell(name)


@pytest.mark.parametrize(
    "function",
    [
        commit_and_query,
        roll_back_a_duplicate,
        use_a_later_listener,
        name_the_engine,
        remove_at_the_end,
        read_another_bind,
        read_configuration_in_nested_context,
    ],
)
def test_code_works_as_in_a_request_and_is_undone_by_a_no(service: Service, function: Any) -> None:
    with service.app.app_context():
        function(service)
        service.db.session.commit()
    plain = service.take_rows()
    assert plain
    assert service.order(function) == Vote.yes()
    assert service.take_rows() == plain
    assert service.order(function, is_refused=True) == Vote.no("sold out")
    assert service.take_rows() == []


# -- code that would leave it


def nest_a_context(service: Service) -> None:
    with service.app.app_context():
        service.sell("coffee")


def retry_in_a_nested_context(service: Service) -> None:
    with service.app.app_context():
        with suppress(Exception):
            service.sale.query.count()
        with suppress(Exception):
            service.sell("coffee")
        service.db.session.rollback()
        with suppress(Exception):
            service.sell("coffee")


def log_in_a_nested_context(service: Service) -> None:
    with service.app.app_context():
        write_to_another_bind(service)


def add_after_remove(service: Service) -> None:
    service.db.session.remove()
    service.db.session.add(service.sale(name="coffee"))


def call_the_factory(service: Service) -> None:
    with service.db.session.session_factory() as session, session.begin():
        session.add(service.sale(name="coffee"))


def write_at_teardown(service: Service) -> None:
    g.last = "coffee"


def write_to_another_bind(service: Service) -> None:
    service.db.session.add(service.log(name="log"))
    service.db.session.commit()


def connect_to_another_bind(service: Service) -> None:
    connection = service.db.session.connection(bind_arguments={"bind": service.db.engines["logs"]})
    connection.execute(sa.insert(service.log).values(name="log"))
    service.db.session.commit()


@pytest.mark.parametrize(
    "function",
    [
        nest_a_context,
        retry_in_a_nested_context,
        log_in_a_nested_context,
        add_after_remove,
        call_the_factory,
        write_at_teardown,
        write_to_another_bind,
        connect_to_another_bind,
    ],
)
def test_use_outside_the_transaction_fails_and_stores_nothing(service: Service, function: Any) -> None:
    def sell_first(service: Service) -> None:
        service.sell("tea")
        function(service)

    vote = service.order(sell_first)
    assert vote.kind is VoteKind.NO
    assert "LocalProtocolError" in vote.reason
    assert service.take_rows() == []


def test_factory_at_the_address_of_a_freed_one_is_checked_too(service: Service) -> None:
    def create_factory() -> orm.sessionmaker[orm.Session]:
        return orm.sessionmaker(service.engines[None])

    earlier = [create_factory() for _ in range(50)]
    addresses = set(map(id, earlier))
    while earlier:
        SqlAlchemyDatabase(orm.scoped_session(earlier.pop()))
    gc.collect()
    later = [create_factory()]
    while id(later[-1]) not in addresses and len(later) < 10_000:
        later.append(create_factory())
    service.db.session = orm.scoped_session(later[-1])
    service.database = SqlAlchemyDatabase(service.db.session)
    assert service.order(call_the_factory, is_refused=True).kind is VoteKind.NO
    assert service.take_rows() == []


# -- the rest of the application


def test_web_request_during_a_call_has_its_own_transaction(service: Service) -> None:
    counts = []
    service.app.get("/")(lambda: str(service.sale.query.count()))

    def sell_during_a_request(service: Service) -> None:
        service.sell("tea")
        request = threading.Thread(target=lambda: counts.append(service.app.test_client().get("/").text))
        request.start()
        request.join()

    assert service.order(sell_during_a_request) == Vote.yes()
    assert [*counts, service.app.test_client().get("/").text] == ["0", "1"]


def test_raftcoords_session_is_refused_before_its_step(service: Service, client: Client) -> None:
    charges = []

    def charge(key: str) -> None:
        charges.append(key)

    step = raftcoord.step(charge, name="scoped-charge")
    vote = service.order(lambda service: adopt(service.db.session, client).step(step))
    assert "cannot use raft.session" in vote.reason
    assert charges == []


def test_copied_context_can_use_the_database_after_the_call(service: Service) -> None:
    copies = []
    assert service.order(lambda _: copies.append(contextvars.copy_context())) == Vote.yes()
    copies[0].run(nest_a_context, service)
    assert service.take_rows() == ["coffee"]


def test_scoped_session_of_a_thread_needs_no_context(service: Service) -> None:
    service.db.session = orm.scoped_session(orm.sessionmaker(service.engines[None]))
    service.database = SqlAlchemyDatabase(service.db.session)
    assert service.order(lambda service: service.sell("coffee"), is_refused=True) == Vote.no("sold out")
    assert service.order(lambda service: service.sell("tea")) == Vote.yes()
    assert not service.db.session.registry.has()
    assert service.take_rows() == ["tea"]


def test_first_connection_leaves_the_applications_pool_its_only_slot(service: Service) -> None:
    engine = sa.create_engine(service.engines[None].url, pool_size=1, max_overflow=0, pool_timeout=1)
    sa.event.listen(engine, "checkin", lambda driver, _: driver.rollback())  # it fails after an invalidation
    service.db.session = orm.scoped_session(orm.sessionmaker(engine))
    service.database = SqlAlchemyDatabase(service.db.session)
    assert service.order(lambda service: service.sell("tea")) == Vote.yes()
    with engine.connect() as connection:
        assert connection.scalar(sa.select(service.sale.name)) == "tea"
    engine.dispose()
