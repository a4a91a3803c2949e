"""The recipes of "Change a participant" keep the sums exact under traffic. ``pytest -s`` prints the sums."""

import json
import logging
import re
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import make_dataclass
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import msgspec
import pydantic
import pytest

from raftcoord import limits, testing
from raftcoord.databases.postgresql import server as postgresql_server
from raftcoord.participants.serve import serve_in_thread
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import new_database
from tests.judges.operations import manual
from tests.participants.manual.busy_shop import (
    SLOW_ORDERS,
    Shop,
    Wallet,
    add,
    read_rows,
    read_sums,
    run_command,
    run_sql,
)
from tests.support.pages import section
from tests.support.until import until

pytestmark = pytest.mark.slow("each recipe has several deploys under traffic")

REQUIRED: Any = ...


def make_model(name: str, fields: list[tuple[Any, ...]]) -> Any:
    definitions: dict[str, Any] = {field: (kind, *(default or [REQUIRED])) for field, kind, *default in fields}
    return pydantic.create_model(name, __config__=pydantic.ConfigDict(extra="forbid"), **definitions)


LIBRARIES: dict[str, Callable[..., type]] = {
    "dataclass": make_dataclass,
    "slots": partial(make_dataclass, slots=True),
    "msgspec": partial(msgspec.defstruct, forbid_unknown_fields=True),
    "pydantic": make_model,
}


def nightly(*values: str) -> list[Any]:
    return [pytest.param(value, marks=pytest.mark.nightly) for value in values]


@pytest.fixture(params=["postgresql", *nightly("mariadb")])
def server(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue(request.param)


@pytest.fixture(autouse=True)
def short_wait_for_outcomes(monkeypatch: pytest.MonkeyPatch) -> None:
    """The recipes are for branches that outlast their voter, so each stop would otherwise take the whole wait."""
    monkeypatch.setattr(limits, "VOTER_WAIT_MS", 200)


@pytest.fixture
def shop(request: pytest.FixtureRequest, server: DatabaseServer, tmp_path: Path) -> Iterator[Shop]:
    with ExitStack() as stack:
        made = Shop(stack, tmp_path, server.create_database(new_database()))
        yield made
    print(
        f"\n{request.node.name}: {len(made.paid)} orders paid, {len(made.refused)} refused, {made.slow_orders} kept "
        f"prepared\n  expected {made.expected}\n  found    {read_sums(made.url)}"
    )


def assert_exact(shop: Shop, caplog: pytest.LogCaptureFixture | None = None) -> None:
    """With ``caplog``, also assert that no error was logged."""
    assert shop.close() == shop.expected
    assert shop.refused
    if caplog:
        assert [record.message for record in caplog.records if record.levelno >= logging.ERROR] == []


def wallet_with(library: str, **defaults: Any) -> type[Wallet]:
    """Return a version that charges the sum of these fields."""
    amounts = [(name, int) if default is REQUIRED else (name, int, default) for name, default in defaults.items()]

    class Version(Wallet):
        payload = LIBRARIES[library]("Charge", [("id", str), ("covered", bool), *amounts])

        def total(self, charge: Any) -> int:
            return sum(getattr(charge, name) for name in defaults)

    return Version


def without_tip(cents: int) -> dict[str, int]:
    return {"cents": cents}


def with_tip(cents: int) -> dict[str, int]:
    return {"cents": cents - 50, "tip": 50}


def read_commands(shop: Shop, heading: str) -> list[str]:
    """Return the operator's commands of a section, with the shop's databases."""
    commands = [line for place, line in manual.commands(heading) if place == "admin"]
    urls = {"alice": shop.fraud_url, "bob": shop.url}
    return [re.sub(r"postgresql://(\w+):[^']+", lambda found: urls[found[1]], line) for line in commands]


def read_prepared(shop: Shop, command: str) -> Any:
    return json.loads(run_command(shop.config, f"{command} -o json"))["branches"]


def stop_sending(shop: Shop, field: str, fields: Callable[[int], dict[str, int]]) -> None:
    """Change the callers, and wait until the page's command lists no branch with ``field``."""
    (command,) = read_commands(shop, "Change a payload")

    def is_listed() -> bool:
        return any(field in branch["payload"] for branch in read_prepared(shop, command))

    with shop.prepared_branches():
        shop.change_callers(fields)
        assert is_listed()
    until(lambda: not is_listed(), f"no prepared branch has {field}")


@pytest.mark.parametrize("library", ["dataclass", *nightly("slots", "msgspec", "pydantic")])
def test_field_is_added_and_rolled_back(shop: Shop, library: str, caplog: pytest.LogCaptureFixture) -> None:
    before = wallet_with(library, cents=REQUIRED)
    shop.open(before)
    shop.deploy(wallet_with(library, cents=REQUIRED, tip=0))
    shop.change_callers(with_tip)

    stop_sending(shop, "tip", without_tip)
    shop.deploy(before)
    assert_exact(shop, caplog)


def test_early_rollback_waits_until_the_field_returns(shop: Shop) -> None:
    with_field = wallet_with("dataclass", cents=REQUIRED, tip=0)
    shop.open(with_field, with_tip)
    with shop.prepared_branches(wait="decided"):  # they cannot complete without the field
        shop.change_callers(without_tip)
        shop.replace_instances(Wallet)
    advice = "declare and handle the field again"
    until(lambda: advice in run_command(shop.config, "raftcoord status"), "the advice in the status")
    shop.replace_instances(with_field)
    assert_exact(shop)


@pytest.mark.parametrize("library", ["slots", "msgspec", *nightly("dataclass", "pydantic")])
def test_field_is_removed(shop: Shop, library: str, caplog: pytest.LogCaptureFixture) -> None:
    shop.open(wallet_with(library, cents=REQUIRED, tip=REQUIRED), with_tip)
    shop.deploy(wallet_with(library, cents=REQUIRED, tip=0))
    stop_sending(shop, "tip", without_tip)
    shop.deploy(wallet_with(library, cents=REQUIRED))
    assert_exact(shop, caplog)


def test_field_is_renamed(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    class Both(Wallet):
        payload = wallet_with("dataclass", cents=0, amount=0).payload

        def total(self, transfer: Any) -> int:
            return int(transfer.amount or transfer.cents)

    shop.open()
    shop.deploy(Both)
    stop_sending(shop, "cents", lambda cents: {"amount": cents})
    shop.deploy(wallet_with("dataclass", amount=0))
    shop.deploy(Both)  # a rollback
    assert_exact(shop, caplog)


class FinishesBoth(Wallet):
    def confirm(self, db: Any, charge: Any, result: Any = None) -> None:
        if result == {"version": 2}:
            add(db, held=-charge.cents, customer=-charge.cents)
        super().confirm(db, charge)

    def cancel(self, db: Any, charge: Any, result: Any = None) -> None:
        if result == {"version": 2}:
            add(db, held=-charge.cents)
        else:
            super().cancel(db, charge)


class Holds(FinishesBoth):
    def reserve(self, db: Any, charge: Any) -> dict[str, int]:
        self.check(charge)
        add(db, held=charge.cents)
        return {"version": 2}


def test_reserve_is_changed_in_two_deploys_and_rolled_back(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    shop.open()
    shop.deploy(FinishesBoth)
    shop.deploy(Holds)
    shop.deploy(FinishesBoth)
    assert_exact(shop, caplog)


def test_control_one_deploy_of_reserve_gives_wrong_sums(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    class OnlyHolds(Holds):
        def confirm(self, db: Any, charge: Any, result: Any = None) -> None:
            super().confirm(db, charge, {"version": 2})

        def cancel(self, db: Any, charge: Any, result: Any = None) -> None:
            super().cancel(db, charge, {"version": 2})

    shop.open()
    shop.deploy(OnlyHolds)
    assert shop.close() != shop.expected
    assert [record.message for record in caplog.records if record.levelno >= logging.ERROR] == []


def test_table_is_migrated(shop: Shop, server: DatabaseServer) -> None:
    class WithCurrency(Wallet):
        def record(self, db: Any, charge: Any) -> None:
            db.cursor().execute("INSERT INTO payments (id, currency) VALUES (%s, 'USD')", [charge.id])

    to_uuid = "ALTER id TYPE uuid USING id::uuid" if is_postgresql(server) else "MODIFY id UUID"
    run_sql(shop.url, "ALTER TABLE payments ADD COLUMN unused INTEGER")
    shop.open()
    with shop.prepared_branches():
        for change in ("ADD COLUMN currency CHAR(3) NOT NULL DEFAULT 'EUR'", to_uuid):
            run_sql(shop.url, f"ALTER TABLE payments {change}")
            shop.wait_for_orders()
        shop.replace_instances(WithCurrency)
        run_sql(shop.url, "ALTER TABLE payments DROP COLUMN unused")
    assert_exact(shop)
    assert sorted(read_rows(shop.url, "SELECT DISTINCT currency FROM payments")) == [("EUR",), ("USD",)]


def test_participant_is_renamed_and_retired(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    list_prepared, audit, list_open, forget = read_commands(shop, "Retire a participant")
    audit += f" --participant robert='{shop.url}' --without review"
    shop.open()
    with shop.prepared_branches():
        shop.start(Wallet, "robert")
        shop.name = "robert"
        shop.wait_for_orders()
        assert len(read_prepared(shop, list_prepared)) == SLOW_ORDERS

    with shop.prepared_branches():
        until(lambda: not read_prepared(shop, list_prepared), "bob has no prepared branch")
        assert "0 contradictions" in run_command(shop.config, audit)
        until(lambda: "bob" not in run_command(shop.config, list_open), "bob has no open transaction")
        shop.stop("bob")
        until(lambda: run_command(shop.config, forget), "bob is forgotten")
    assert "bob" not in run_command(shop.config, "raftcoord participant ls")
    assert_exact(shop, caplog)


def is_postgresql(server: DatabaseServer) -> bool:
    return server.url().startswith("postgresql:")


def copy_database(server: DatabaseServer, source: str) -> str:
    """Copy a database as of one moment, and return the copy's URL."""
    name = new_database()
    url = server.create_database(name)
    if is_postgresql(server):
        dump = subprocess.check_output([postgresql_server.find() / "pg_dump", source])
        restore = [str(postgresql_server.find() / "psql"), "--set=ON_ERROR_STOP=1", url]
        subprocess.run(restore, input=dump, check=True, capture_output=True)
        return url
    tables = [row[0] for row in read_rows(source, "SHOW TABLES")]
    run_sql(source, *(f"CREATE TABLE {name}.{table} LIKE {table}" for table in tables))
    locks = ", ".join(f"{table} READ, {name}.{table} WRITE" for table in tables)
    run_sql(source, f"LOCK TABLES {locks}", *(f"INSERT INTO {name}.{table} SELECT * FROM {table}" for table in tables))
    return url


def test_database_is_moved(shop: Shop, server: DatabaseServer) -> None:
    shop.open()
    with shop.prepared_branches():
        shop.stop()
        old_url, old_sums = shop.url, read_sums(shop.url)
        shop.url = copy_database(server, old_url)
        shop.start(Wallet)
    assert_exact(shop)
    assert read_sums(old_url) == old_sums


def test_database_is_copied_to_staging(shop: Shop, server: DatabaseServer, caplog: pytest.LogCaptureFixture) -> None:
    heading = "Copy a database to staging"
    recipe = section(heading)
    deletions = re.findall(r"DELETE [^;]+", recipe)
    (replace,) = re.findall(r"`(raftcoord participant replace \w+)`", recipe)

    def serve_copy(url: str, config: Any) -> Callable[[], None]:
        caplog.clear()
        stop = serve_in_thread(lambda: Wallet("bob", url), "bob", config)
        stack.callback(stop)
        return stop

    def assert_staging_pays(url: str) -> None:
        before = read_sums(url)
        order = {"bob": {"id": str(uuid4()), "covered": True, "cents": 7}}
        until(lambda: staging_client.submit(order, wait="completed"), "staging accepts the copy")
        until(lambda: read_sums(url).payments > before.payments, "the payment is confirmed")
        assert read_sums(url) == (before.payments + 1, before.customer - 7, 0, before.shop + 7)

    shop.open()
    with ExitStack() as stack, shop.prepared_branches():
        staging = stack.enter_context(testing.cluster())
        staging_client = staging.client()
        copy = copy_database(server, shop.url)
        stop = serve_copy(copy, staging.config)
        until(lambda: "If its data is a copy, never connect it" in caplog.text, "staging refuses the copy")
        assert f"'{heading}'" in caplog.text
        stop()

        run_sql(copy, *deletions)
        copied_sums = read_sums(copy)
        stop = serve_copy(copy, shop.config)
        until(lambda: "this instance has another state" in caplog.text, "production refuses the cleaned copy")
        shop.wait_for_orders()
        stop()
        assert read_sums(copy) == copied_sums

        stop = serve_copy(copy, staging.config)
        assert_staging_pays(copy)
        stop()

        refreshed = copy_database(server, shop.url)
        run_sql(refreshed, *deletions)
        serve_copy(refreshed, staging.config)
        until(lambda: "this instance has another state" in caplog.text, "staging refuses the new identity")
        run_command(staging.config, f"{replace} -y")
        assert_staging_pays(refreshed)
    assert_exact(shop)
