"""Autogenerate drops a participant's tables without the plugin and filter, and the manual's repairs work."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest
from alembic.autogenerate import produce_migrations
from alembic.migration import MigrationContext
from alembic.operations import Operations, ops
from sqlalchemy import Column, Integer, MetaData, NullPool, Table, create_engine, text
from sqlalchemy.orm import Session, sessionmaker

import raftcoord
from raftcoord import testing
from raftcoord.integrations.alembic import include_name
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.serve import serve_in_thread
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase
from tests.databases.banks import new_database
from tests.participants.manual.busy_shop import read_rows, run_command, run_sql
from tests.support.pages import section
from tests.support.until import until

pytestmark = pytest.mark.filterwarnings("ignore:transaction.. inside a transaction")  # two orders are open on purpose

SECTION = "The participant's tables are missing"
WITHOUT_PLUGIN = ["alembic.autogenerate.*", "~alembic.autogenerate.raftcoord"]
MODELS = MetaData()
Table("stock", MODELS, *(Column(name, Integer) for name in ("free", "held", "sold")))
CONFIRM = "UPDATE stock SET held = held - {count}, sold = sold + {count}"
CANCEL = "UPDATE stock SET held = held - {count}, free = free + {count}"


class Stock(DatabaseParticipant):
    def reserve(self, session: Session, count: int) -> None:
        session.execute(text(f"UPDATE stock SET free = free - {count}, held = held + {count}"))

    def confirm(self, session: Session, count: int) -> None:
        session.execute(text(CONFIRM.format(count=count)))

    def cancel(self, session: Session, count: int) -> None:
        session.execute(text(CANCEL.format(count=count)))


class Shop:
    def __init__(self, stack: ExitStack, url: str) -> None:
        self._stack = stack
        self.url = url
        scheme, _, rest = url.partition(":")
        driver = {"postgresql": "postgresql+psycopg", "sqlite": "sqlite"}.get(scheme, "mysql+pymysql")
        self.engine = create_engine(f"{driver}:{rest}", poolclass=NullPool)
        MODELS.create_all(self.engine)
        run_sql(url, "INSERT INTO stock VALUES (100, 0, 0)")
        self.cluster = stack.enter_context(testing.cluster())
        self.client = self.cluster.client()
        self.start()
        self.sell_one()

    def start(self) -> None:
        database = SqlAlchemyDatabase(sessionmaker(self.engine))
        self._stop = self._stack.callback(
            serve_in_thread(lambda: Stock("stock", database), "stock", self.cluster.config)
        )

    def stop(self) -> None:
        self._stop()
        until(lambda: not self.client.admin.participants()[0].sessions, "the participant has left")

    def sell_one(self) -> None:
        sale = until(lambda: self.client.submit({"stock": 1}, wait="completed"), "a sale")
        # Until the ledger has the acknowledgement, the nodes can send the commit again.
        until(lambda: str(sale.txid) not in self.run("raftcoord txn ls --state open"), "the sale to be finished")

    def read_stock(self) -> tuple[int, ...]:
        return read_rows(self.url, "SELECT free, held, sold FROM stock")[0]

    def migrate(self, **options: Any) -> set[str]:
        """Autogenerate a migration, and drop and return the tables that it lacks."""
        with self.engine.begin() as connection:
            context = MigrationContext.configure(connection, opts={"autogenerate_plugins": WITHOUT_PLUGIN, **options})
            generated = produce_migrations(context, MODELS).upgrade_ops
            assert generated is not None
            drops = [each for each in generated.ops if isinstance(each, ops.DropTableOp)]
            for each in drops:
                Operations(context).invoke(each)
        return {each.table_name for each in drops}

    def lose_two_branches(self, before_drop: Callable[[], object] = lambda: None) -> str:
        """Drop the tables while an order of 10 and one of 20 are prepared. Commit the first, and return its txid."""
        with self.client.transaction(wait="decided") as committed:
            committed.call("stock", 10)
            with suppress(InterruptedError), raftcoord.separately(), self.client.transaction(wait="decided") as aborted:
                aborted.call("stock", 20)
                before_drop()
                assert self.migrate() == {"raftcoord_branches", "raftcoord_participants"}
                raise InterruptedError
        return str(committed.txid)

    def run(self, command: str) -> str:
        return run_command(self.cluster.config, command)


@pytest.fixture(params=["sqlite", "postgresql", "mariadb", pytest.param("mysql", marks=pytest.mark.nightly)])
def shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    url = f"sqlite:///{tmp_path}/shop.db"
    if request.param != "sqlite":
        url = request.getfixturevalue(request.param).create_database(new_database())
    with ExitStack() as stack:
        yield Shop(stack, url)


def wait_for_advice(caplog: pytest.LogCaptureFixture, symptom: str, ending: str) -> None:
    """Wait for a log record that has the symptom, names Alembic and the manual's section, and is not truncated."""
    parts = (symptom, "Alembic", f"'{SECTION}'", ending)
    until(lambda: any(all(part in line for part in parts) for line in caplog.messages), f"the log has {parts}")
    assert section(SECTION)


def test_filter_keeps_the_tables(shop: Shop) -> None:
    assert shop.migrate(include_name=include_name) == set()
    shop.sell_one()
    assert shop.read_stock() == (98, 0, 2)


@pytest.mark.slow("it waits for the participant's retries")
@pytest.mark.parametrize(
    ("shop", "has_restarted"),
    [
        ("postgresql", False),
        ("postgresql", True),
        *(
            pytest.param(kind, has_restarted, marks=pytest.mark.nightly)
            for kind in ("sqlite", "mariadb", "mysql")
            for has_restarted in (False, True)
        ),
    ],
    indirect=["shop"],
)
def test_restored_tables_finish_the_prepared_branches(
    shop: Shop, has_restarted: bool, caplog: pytest.LogCaptureFixture
) -> None:
    backup = MetaData()
    saved_rows: dict[Table, Any] = {}

    def back_up() -> None:
        with shop.engine.connect() as connection:
            backup.reflect(connection, only=["raftcoord_branches", "raftcoord_participants"])
            for table in backup.tables.values():
                saved_rows[table] = connection.execute(table.select()).mappings().all()

    shop.lose_two_branches(back_up)
    wait_for_advice(caplog, "a table of participant stock is missing", "in the manual")
    shop.stop()
    if has_restarted:
        shop.start()
        wait_for_advice(caplog, "this instance has another state", "staging copy")
        shop.stop()
    assert shop.read_stock() == (69, 30, 1)

    with shop.engine.begin() as connection:
        backup.drop_all(connection)
        backup.create_all(connection)
        for table, rows in saved_rows.items():
            connection.execute(table.insert(), rows)
    shop.start()
    until(lambda: shop.read_stock() == (89, 0, 11), "one order is confirmed, and the other is cancelled")
    shop.sell_one()
    assert shop.read_stock() == (88, 0, 12)
    assert shop.client.admin.damages().total == 0


@pytest.mark.slow("it waits for the participant's retries")
@pytest.mark.parametrize(
    "shop",
    ["postgresql", *(pytest.param(kind, marks=pytest.mark.nightly) for kind in ("sqlite", "mariadb", "mysql"))],
    indirect=True,
)
def test_reservations_are_finished_by_hand_without_a_backup(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    txid = shop.lose_two_branches()
    shop.stop()
    shop.start()
    wait_for_advice(caplog, "this instance has another state", "staging copy")
    shop.run("raftcoord participant replace stock --as ann -y")

    until(lambda: txid in shop.run("raftcoord txn ls --heuristic"), "the commit is listed as damage")
    assert shop.client.admin.damages().total == 1
    run_sql(shop.url, CONFIRM.format(count=10))
    shop.run(f"raftcoord txn acknowledge {txid} stock --as ann -y")
    until(lambda: txid not in shop.run("raftcoord txn ls --state open"), "the commit is no longer open")
    _, held, _ = shop.read_stock()
    run_sql(shop.url, CANCEL.format(count=held))
    shop.sell_one()
    assert shop.read_stock() == (88, 0, 12)
