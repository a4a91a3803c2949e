"""A participant in a PostgreSQL database with default grants, or behind a pooler."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any
from uuid import uuid4

import psycopg
import pytest

from raftcoord.errors import ConfigError, StorageError
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId
from tests.databases.banks import CLUSTER, PostgreSqlBank
from tests.databases.pooler import Pooler
from tests.support.until import until

SETTINGS = "SELECT current_setting('lock_timeout') AS wait, current_setting('synchronous_commit') AS sync"


class Seats(DatabaseParticipant):
    def reserve(self, connection: Any, payload: Any) -> Any:
        return list(connection.execute(SETTINGS).fetchone())

    def confirm(self, connection: Any, payload: Any) -> None:
        pass

    cancel = confirm


@pytest.fixture
def bank(postgresql: DatabaseServer) -> Iterator[PostgreSqlBank]:
    with closing(PostgreSqlBank(postgresql)) as made:
        yield made


def test_new_tables_are_closed_to_anonymous_visitors(bank: PostgreSqlBank, caplog: pytest.LogCaptureFixture) -> None:
    bank.sql("CREATE ROLE web_anon; ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO web_anon")
    with closing(Seats("seats", bank.url)) as seats:
        assert seats.prepare(TxId.new(), {})
    assert not bank.sql("SELECT 1 FROM information_schema.table_privileges WHERE grantee = 'web_anon'")
    assert not caplog.messages


def test_advice_closes_open_tables(bank: PostgreSqlBank, caplog: pytest.LogCaptureFixture) -> None:
    owner, web, gateway = (f"{name}_{uuid4().hex}" for name in ("owner", "Web", "gateway"))
    bank.sql(
        f'CREATE ROLE "{web}"; CREATE ROLE {owner} LOGIN IN ROLE "{web}"; '
        f'CREATE ROLE {gateway} LOGIN NOINHERIT IN ROLE "{web}"; CREATE SCHEMA shop AUTHORIZATION {owner}; '
        f"ALTER ROLE {owner} SET search_path = shop; "
        f'ALTER DEFAULT PRIVILEGES FOR ROLE {owner} IN SCHEMA shop GRANT ALL ON TABLES TO "{web}"'
    )
    url, txid = bank.url.replace("postgres@", f"{owner}@"), TxId.new()
    granted = f"SELECT 1 FROM information_schema.table_privileges WHERE grantee = '{web}'"
    with closing(Seats("seats", url)) as seats, psycopg.connect(url, autocommit=True) as connection:
        assert seats.prepare(txid, {})
        assert bank.sql(granted)
        (message,) = caplog.messages
        connection.execute(message[message.index("REVOKE") :])
        assert not bank.sql(granted)
        seats.commit(txid)


def test_second_roles_keep_access_or_get_advice(bank: PostgreSqlBank) -> None:
    later, preset, chosen = (f"role_{uuid4().hex}" for _ in range(3))
    for role in later, preset, chosen:
        bank.sql(f"CREATE ROLE {role}; ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO {role}")
    for role in preset, chosen:
        bank.sql(f"CREATE ROLE {role}_login LOGIN NOINHERIT IN ROLE {role}")
    bank.sql(f"ALTER ROLE {preset}_login SET role = {preset}")
    Seats("seats", bank.url).close()
    bank.sql(f"CREATE ROLE {later}_login LOGIN IN ROLE {later}")

    urls = [bank.url.replace("postgres@", f"{role}_login@") for role in (later, preset, chosen)]
    urls[2] += f"?options=-crole%3D{chosen}"
    Seats("seats", urls[2]).close()
    bank.sql(f"REVOKE ALL ON raftcoord_branches, raftcoord_participants FROM {chosen}")
    with pytest.raises(StorageError, match="GRANT") as raised:
        Seats("seats", urls[2])
    bank.sql(str(raised.value).partition("owner: ")[2])
    for url in urls:
        with closing(Seats("seats", url)) as seats:
            txid = TxId.new()
            assert seats.prepare(txid, {})
            seats.commit(txid)


@pytest.mark.parametrize("setting", ["RESET lock_timeout", "SET lock_timeout = 0"])
def test_schema_that_cannot_run_in_a_transaction_is_refused(bank: PostgreSqlBank, setting: str) -> None:
    class Indexed(Seats):
        schema = (setting, "CREATE UNIQUE INDEX CONCURRENTLY IF NOT EXISTS one_guest ON guests (seat)")

    bank.sql("CREATE TABLE guests AS SELECT unnest(ARRAY[1, 1]) AS seat")
    with pytest.raises(ConfigError, match="migration"):
        Indexed("seats", bank.url)
    assert bank.sql("SELECT to_regclass('one_guest')") == [(None,)]


def test_settings_do_not_leak_through_pooler(bank: PostgreSqlBank, postgresql: DatabaseServer) -> None:
    class Indexed(Seats):
        schema = (f"CREATE TABLE seen AS {SETTINGS}", "CREATE INDEX ON seen (wait)")

    bank.sql(f"ALTER DATABASE {bank.database} SET synchronous_commit = off")
    with closing(Pooler(postgresql)) as pooler:
        until(pooler.is_ready)
        with closing(Indexed("seats", url := pooler.url(bank.database))) as seats:
            seats.join(CLUSTER)
            assert seats.prepare(TxId.new(), {}).result[0] == "250ms"
            assert seats.prepared()
        with psycopg.connect(url, autocommit=True) as application:
            assert {application.execute(SETTINGS).fetchone() for _ in range(3)} == {("0", "off")}
    assert bank.sql("TABLE seen") == [("250ms", "on")]
