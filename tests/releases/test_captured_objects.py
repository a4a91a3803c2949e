"""Jobs store a hash of what their function has captured, including the private names of raftcoord's own objects."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.participants import seat_participant
from tests.releases.commits import (
    RELEASE_0_4,
    RELEASE_0_5,
    RELEASE_0_8,
    RELEASE_0_9,
    RELEASE_0_10,
    RELEASE_0_11,
    RELEASE_0_12,
)
from tests.releases.sources import ROOT, unpack

pytestmark = pytest.mark.real_start

PROGRAM = """
import raftcoord
from raftcoord.integrations.sqlalchemy import AsyncSession, Session, attach
from raftcoord.testing import FakeProvider
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

def show(name, captured):
    @raftcoord.task(name=name)
    def task(key):
        captured.use()
    print(name, task._identity.captured)

for number, url in enumerate(["sqlite:///orders.db", "postgresql+psycopg:///orders", "mysql+pymysql:///orders"]):
    engine = attach(create_engine(url), "orders")
    show(f"engine{number}", engine)
    show(f"sessions{number}", sessionmaker(engine, class_=Session))
engine = attach(create_async_engine("postgresql+asyncpg:///orders"), "orders")
show("async_engine", engine)
show("async_sessions", async_sessionmaker(engine, class_=AsyncSession))
nodes = "nodes: [{name: n1, peer: '127.0.0.1:1', client: '127.0.0.1:2'}]"
show("config", raftcoord.Config.parse(f"cluster: shop\\ndata_dir: data\\n{nodes}"))
show("provider", FakeProvider())
"""

SINCE_0_5 = """
config = raftcoord.Config.parse(f"cluster: shop\\ndata_dir: data\\n{nodes}")
for kind in raftcoord.Clusters, raftcoord.AsyncClusters:
    show(kind.__name__, kind([config]))
for kind in raftcoord.Client, raftcoord.AsyncClient:
    for name in "from_config", "from_env", "from_addresses", "local":
        show(f"{kind.__name__}.{name}", [getattr(kind, name)])
"""

SINCE_0_8 = """
for kind in raftcoord.Client, raftcoord.AsyncClient:
    for name in dir(kind):
        if not name.startswith("_") and callable(getattr(kind, name)):
            show(f"{kind.__name__}.{name}.method", [getattr(kind, name)])
"""

PARTICIPANT = """
from raftcoord.participants.database import DatabaseParticipant

class Stock(DatabaseParticipant):
    def reserve(self, db, payload): pass
    def confirm(self, db, payload): pass
    def cancel(self, db, payload): pass

Stock("stock", {url!r}).close()  # so that both releases find existing tables
stock = Stock("stock", {url!r})
connection = stock._sessions.get_session().connection
if hasattr(connection, "salt"):  # these values of PyMySQL differ for each connection
    connection.salt = connection.server_thread_id = None
show("participant", stock)
"""

SINCE_0_9 = """
from raftcoord.participants.sqlite import SqliteParticipant

show("client", raftcoord.AsyncClient.from_config(config, name="shop"))
SqliteParticipant("bank.db").close()
show("accounts", SqliteParticipant("bank.db"))
""" + PARTICIPANT.format(url="sqlite:///stock.db")


@pytest.mark.slow("it compiles another release")
@pytest.mark.parametrize(
    ("commit", "program"),
    [
        (RELEASE_0_4, PROGRAM),
        (RELEASE_0_5, PROGRAM + SINCE_0_5),
        (RELEASE_0_8, PROGRAM + SINCE_0_5 + SINCE_0_8),
        (RELEASE_0_9, PROGRAM + SINCE_0_5 + SINCE_0_8 + SINCE_0_9),
        (RELEASE_0_10, PROGRAM + SINCE_0_5 + SINCE_0_8 + SINCE_0_9),
        (RELEASE_0_11, PROGRAM + SINCE_0_5 + SINCE_0_8 + SINCE_0_9),
        (RELEASE_0_12, PROGRAM + SINCE_0_5 + SINCE_0_8 + SINCE_0_9),
    ],
    ids=["0.4", "0.5", "0.8", "0.9", "0.10", "0.11", "0.12"],
)
def test_captured_hashes_match_release(tmp_path: Path, commit: str, program: str) -> None:
    def hashes(source: Path) -> dict[str, str]:
        command, env = [sys.executable, "-P", "-c", program], os.environ | {"PYTHONPATH": str(source)}
        output = subprocess.check_output(command, cwd=tmp_path, env=env, text=True, timeout=120)
        return dict(line.split(" ", 1) for line in output.splitlines())

    now = hashes(ROOT)
    before = hashes(unpack(commit, tmp_path))
    assert before
    assert {name: now.get(name) for name in before} == before  # this release may have more methods


@pytest.mark.slow("it compiles another release")
def test_captured_mariadb_participant_matches_0_9(
    tmp_path: Path, mariadb: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(seat_participant.SERVER, mariadb.url("{}"))
    program = PROGRAM + PARTICIPANT.format(url=seat_participant.url_in(tmp_path))
    test_captured_hashes_match_release(tmp_path, RELEASE_0_9, program)


SQLALCHEMY_PARTICIPANT = """
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase

class Stock(DatabaseParticipant):
    def reserve(self, db, payload): pass
    def confirm(self, db, payload): pass
    def cancel(self, db, payload): pass

def create():
    return Stock("stock", SqlAlchemyDatabase(sessionmaker(create_engine({url!r}))))

create().close()  # so that both releases find existing tables
show("participant", create())
"""


@pytest.mark.slow("it compiles another release")
def test_captured_sqlalchemy_participant_matches_0_12(tmp_path: Path) -> None:
    program = PROGRAM + SQLALCHEMY_PARTICIPANT.format(url="sqlite:///stock.db")
    test_captured_hashes_match_release(tmp_path, RELEASE_0_12, program)
