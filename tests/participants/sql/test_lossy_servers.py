"""A SQL participant refuses new votes while its server's settings can lose commits, unless it accepts the risk."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, ClassVar

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker

from raftcoord import AbortCause, LocalProtocolError, testing
from raftcoord.databases.session import execute
from raftcoord.participants.database import DatabaseBacked, DatabaseParticipant
from raftcoord.participants.serve import serve_in_thread
from raftcoord.participants.sql import durability
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase
from raftcoord.participants.steps import RemoteStep
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId
from tests.admin.doctor.wallets import Wallet, WalletStep, pay_sql, read_rows
from tests.databases.banks import new_database
from tests.support.lossy import KINDS, lossy
from tests.support.until import until


class Charge(RemoteStep):
    charged: ClassVar[list[str]] = []

    def do(self, txid: Any, payload: Any) -> None:
        self.charged.append(payload)

    def undo(self, txid: Any, payload: Any, result: Any) -> None:
        self.charged.remove(payload)


class OrmWallet(DatabaseParticipant):
    schema = Wallet.schema

    def __init__(self, name: str, url: str) -> None:
        scheme, _, rest = url.partition(":")
        self.engine = create_engine(f"{'postgresql+psycopg' if scheme == 'postgresql' else 'mysql+pymysql'}:{rest}")
        super().__init__(name, SqlAlchemyDatabase(sessionmaker(self.engine)))

    def reserve(self, session: Any, payload: Any) -> None:
        session.execute(text(pay_sql(payload)))

    def confirm(self, session: Any, payload: Any) -> None:
        pass

    def cancel(self, session: Any, payload: Any) -> None:
        session.execute(text(f"DELETE FROM money WHERE ref = '{payload}'"))

    def close(self) -> None:
        super().close()
        self.engine.dispose()


class Accepting(Wallet):
    check_durability = False


@pytest.fixture(params=KINDS)
def server(request: pytest.FixtureRequest) -> DatabaseServer:
    found: DatabaseServer = request.getfixturevalue(f"own_{request.param}")
    return found


@pytest.fixture
def url(server: DatabaseServer) -> Iterator[str]:
    yield server.create_database(new_database())
    Charge.charged.clear()


@pytest.mark.parametrize("kind", [Wallet, WalletStep, Charge, OrmWallet])
def test_running_participant_refuses_votes_and_applies_outcomes_until_the_setting_is_corrected(
    kind: type[DatabaseBacked],
    server: DatabaseServer,
    url: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(durability, "INTERVAL_S", 0.0)
    with closing(kind("bank", url)) as bank:
        kept, undone, later = TxId.new(), TxId.new(), TxId.new()
        assert bank.prepare(kept, "kept")
        assert bank.prepare(undone, "undone")
        with lossy(server) as setting:
            for _ in range(2):
                vote = bank.prepare(TxId.new(), "refused")
                assert (bool(vote), vote.cause) == (False, AbortCause.UNAVAILABLE)
            assert bank.prepare(kept, "kept"), "a repeated prepare must get the same vote"
            bank.commit(kept)
            bank.abort(undone)
            risk = bank._describe_durability_risk()
        assert bank.prepare(later, "later")
        bank.commit(later)
        assert bank._describe_durability_risk() == ""
    assert (Charge.charged if kind is Charge else [ref for ref, _ in read_rows(url)]) == ["kept", "later"]
    assert risk.startswith(f"{setting} is ")
    assert "check_durability = False" in risk
    assert caplog.messages == [f"participant bank refuses new votes, because {risk}"]


def test_participant_starts_on_a_lossy_server_and_resumes_by_itself(server: DatabaseServer, url: str) -> None:
    with lossy(server):
        bank = Wallet("bank", url)
        assert not bank.prepare(TxId.new(), "refused")
    with closing(bank):
        until(lambda: bank.prepare(TxId.new(), "later"), "the participant votes again")
    assert read_rows(url) == [("later", "held")]


@pytest.mark.usefixtures("no_periodic_check")
def test_new_connection_is_checked_at_once(server: DatabaseServer, url: str) -> None:
    with closing(Wallet("bank", url)) as bank, lossy(server):
        assert bank.prepare(TxId.new(), "unchecked")
        bank._sessions.get_session().close()
        assert not bank.prepare(TxId.new(), "refused")


def test_risk_can_be_accepted(server: DatabaseServer, url: str, caplog: pytest.LogCaptureFixture) -> None:
    with lossy(server):
        for bank in (Accepting("bank", url), Wallet("bank", f"{url}?check_durability=false")):
            with closing(bank):
                assert bank.prepare(TxId.new(), "order")
    assert caplog.messages == []


@pytest.mark.cluster
def test_test_cluster_skips_the_check(server: DatabaseServer, url: str, caplog: pytest.LogCaptureFixture) -> None:
    with lossy(server), testing.cluster() as cluster:
        cluster.serve(lambda: Wallet("bank", url), "bank")
        assert cluster.client().submit({"bank": "order"}, wait="completed").committed
    assert (read_rows(url), caplog.messages, Wallet.check_durability) == ([("order", "paid")], [], True)


def test_second_instance_in_a_test_cluster_skips_the_check(
    server: DatabaseServer, url: str, caplog: pytest.LogCaptureFixture
) -> None:
    """An application's lifespan starts such an instance."""
    with lossy(server), testing.cluster() as cluster:
        cluster.serve(lambda: Wallet("bank", url), "bank", reset=True)
        with closing(Wallet("bank", url)) as second:
            second.join(second.cluster())
            assert second.prepare(TxId.new(), "order")
    assert caplog.messages == []


def test_first_instance_that_joins_a_test_cluster_skips_the_check(server: DatabaseServer, url: str) -> None:
    with lossy(server), testing.cluster() as cluster:
        stop = serve_in_thread(lambda: Wallet("bank", url), "bank", cluster.config)
        try:
            client = cluster.client()
            until(lambda: "bank" in client.admin.node_info()["participants"], "the participant is connected")
            assert client.submit({"bank": "order"}, wait="completed").committed
        finally:
            stop()


def test_attribute_must_be_a_bool(tmp_path: Path) -> None:
    with pytest.raises(LocalProtocolError, match="check_durability must be True or False, got 'false'"):
        type("Mistaken", (Wallet,), {"check_durability": "false"})("bank", f"sqlite:///{tmp_path}/bank.db")


def test_sqlite_participant_overrides_its_synchronous_setting(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/bank.db"
    with closing(Wallet("bank", url, configure=lambda db: db.execute("PRAGMA synchronous = OFF"))) as bank:
        assert bank.prepare(TxId.new(), "order")
        ((level,),) = execute(bank._sessions.get_session(), "PRAGMA synchronous", reads=True).rows
    assert level >= 2
