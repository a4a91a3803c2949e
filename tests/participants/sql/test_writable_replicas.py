"""A writable server that follows another one may be behind, so a branch that it lacks is neither damage nor a loss."""

from contextlib import ExitStack, closing

import pytest

from raftcoord.databases.mariadb.server import BINLOG_SETTINGS
from raftcoord.errors import AbortCause, StorageError
from raftcoord.participants.interface import NotPrepared
from raftcoord.types import TxId
from tests.admin.doctor.wallets import Wallet
from tests.databases.banks import new_database
from tests.judges.participants.replicated.topologies import MariaDb, Name, query
from tests.participants.sql.test_risks import running, sql
from tests.support.until import until


@pytest.mark.slow("it starts its own server")
@pytest.mark.parametrize("performance_schema", ["ON", pytest.param("OFF", marks=pytest.mark.nightly)])
@pytest.mark.usefixtures("mysql")
def test_mysql_replica_postpones_a_commit(performance_schema: str) -> None:
    """Only the applier runs, as on a replica that has lost its source."""
    with running("mysql", {**BINLOG_SETTINGS, "performance-schema": performance_schema}) as server:
        url = server.create_database(new_database())
        source = f"SOURCE_HOST = '127.0.0.1', SOURCE_PORT = {server.port}, SOURCE_USER = 'root'"
        with closing(Wallet("bank", url)) as bank:
            sql(url, f"CHANGE REPLICATION SOURCE TO {source}", "START REPLICA SQL_THREAD")
            with pytest.raises(StorageError, match="follows another one"):
                bank.commit(TxId.new())
            sql(url, "STOP REPLICA")
            with pytest.raises(NotPrepared):
                bank.commit(TxId.new())


@pytest.mark.slow("it starts two servers")
@pytest.mark.parametrize("is_lost", [False, pytest.param(True, marks=pytest.mark.nightly)])
@pytest.mark.usefixtures("mariadb")
def test_lagging_writable_replica_is_a_loss_only_after_its_replication_stops(is_lost: bool) -> None:
    with ExitStack() as stack:
        pair = MariaDb(stack, "mariadb", is_synchronous=False)
        standby = pair.standby.url()
        name = Name(pair.primary)
        stack.callback(name.close)
        pair.primary.create_database("shop")
        url = pair.primary.url("shop").replace(f":{pair.primary.port}/", f":{name.port}/")
        bank = stack.enter_context(closing(Wallet("bank", url)))

        def catch_up() -> None:
            query(standby, "STOP REPLICA", "CHANGE MASTER TO MASTER_DELAY = 0", "START REPLICA")
            position = query(pair.primary.url(), "SELECT @@gtid_binlog_pos")
            until(lambda: query(standby, "SELECT @@gtid_slave_pos") == position, "the replica has caught up")

        catch_up()
        query(standby, "SET GLOBAL read_only = OFF")
        query(standby, "STOP REPLICA", "CHANGE MASTER TO MASTER_DELAY = 3600", "START REPLICA")
        assert bank.prepare(TxId.new(), "first")
        name.point_at(pair.standby)
        with pytest.raises(StorageError, match="follows another one"):
            bank.prepare(TxId.new(), "second")
        if is_lost:
            query(standby, "STOP REPLICA")
            assert bank.prepare(TxId.new(), "third").cause is AbortCause.UNAVAILABLE
        else:
            catch_up()
            assert bank.prepare(TxId.new(), "third")
