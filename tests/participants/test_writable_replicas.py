"""A writable server that follows another one postpones the commit of a branch that it lacks."""

from contextlib import closing

import pytest

from raftcoord.databases.mariadb.server import BINLOG_SETTINGS
from raftcoord.errors import StorageError
from raftcoord.participants.interface import NotPrepared
from raftcoord.types import TxId
from tests.admin.doctor.wallets import Wallet
from tests.databases.banks import new_database
from tests.participants.test_risks import running, sql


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
