"""Tables without transactions stop a participant's start, unless its class declares them."""

from contextlib import closing
from typing import Any

import pytest

from raftcoord.errors import ConfigError, LocalProtocolError
from raftcoord.participants.interface.outages import is_outage
from raftcoord.participants.steps import RemoteStep
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId
from tests.admin.doctor.wallets import Wallet, WalletStep
from tests.databases.banks import new_database
from tests.participants.sql.orm.services import create_service
from tests.participants.sql.test_risks import audit, sql
from tests.support.new_process import NewProcess


def declare(base: type, **attributes: Any) -> Any:
    return type("Shop", (base,), attributes)


@pytest.mark.parametrize("base", [Wallet, WalletStep])
@pytest.mark.parametrize(
    ("kind", "engine"), [("mariadb", "MyISAM"), ("mariadb", "Aria"), ("mariadb", "MEMORY"), ("mysql", "MyISAM")]
)
def test_start_is_refused_until_the_advice_is_followed(
    request: pytest.FixtureRequest, base: Any, kind: str, engine: str
) -> None:
    url = request.getfixturevalue(kind).create_database(new_database())
    sql(url, f"CREATE TABLE logs (id INT) ENGINE = {engine}", "CREATE VIEW recent AS SELECT * FROM logs")
    schema = [*base.schema, f"CREATE TABLE IF NOT EXISTS stock (free INT) ENGINE = {engine}"]
    with pytest.raises(ConfigError, match=rf"logs \({engine}\), stock \({engine}\)") as refused:
        declare(base, schema=schema)("shop", url)
    assert not is_outage(refused.value)
    assert "nontransactional_tables = ['logs', 'stock']" in str(refused.value)

    declared = declare(base, schema=schema, nontransactional_tables=["logs"])
    convert = "ALTER TABLE `stock` ENGINE = InnoDB"
    with pytest.raises(ConfigError, match=f"run {convert}, which"):
        declared("shop", url)
    sql(url, convert)
    with closing(declared("shop", url)) as shop:
        assert shop.prepare(TxId.new(), "order")


def test_remote_step_ignores_the_tables(mariadb: DatabaseServer) -> None:
    url = mariadb.create_database(new_database())
    sql(url, "CREATE TABLE logs (id INT) ENGINE = MyISAM")
    methods = {"do": lambda self, key, payload: None, "undo": lambda self, key, payload, result: None}
    with closing(declare(RemoteStep, **methods)("shop", url)) as step:
        assert step.prepare(TxId.new(), "order")


@pytest.mark.parametrize("tables", ["logs", None, [1]])
def test_declaration_must_be_a_list_of_names(tables: object) -> None:
    with pytest.raises(LocalProtocolError, match="must be a list of table names"):
        declare(Wallet, nontransactional_tables=tables)("shop", "mariadb://unused/shop")


def start_through_orm(url: str, source: str) -> str:
    sql(url, "CREATE TABLE logs (id INT) ENGINE = MyISAM")
    service = create_service(source, url, "aiomysql" if source == "async" else "pymysql")
    with pytest.raises(ConfigError) as refused:
        service.adapt(Wallet)("shop", service.make_adapter(url))
    return str(refused.value)


@pytest.mark.parametrize("source", ["django", "sqlalchemy", "async"])
def test_start_with_an_orm_is_refused(in_new_process: NewProcess, mariadb: DatabaseServer, source: str) -> None:
    assert "logs (MyISAM)" in in_new_process(start_through_orm, mariadb, source)


@pytest.mark.cluster
def test_audit_lists_the_tables(mariadb: DatabaseServer, monkeypatch: pytest.MonkeyPatch) -> None:
    url = mariadb.create_database(new_database())
    sql(url, "CREATE TABLE logs (id INT) ENGINE = MyISAM")
    monkeypatch.setattr(Wallet, "nontransactional_tables", ["logs"])
    (warning,) = [each for each in audit(url)[1]["warnings"] if "logs (MyISAM)" in each["what"]]
    assert "ALTER TABLE `logs` ENGINE = InnoDB" in warning["fix"]
