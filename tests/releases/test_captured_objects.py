"""Jobs store a hash of what their function has captured, including the private names of raftcoord's own objects."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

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


@pytest.mark.slow("it compiles another release")
def test_captured_hashes_match_release_0_4(tmp_path: Path) -> None:
    def hashes(source: Path) -> list[str]:
        command, env = [sys.executable, "-P", "-c", PROGRAM], os.environ | {"PYTHONPATH": str(source)}
        return subprocess.check_output(command, cwd=tmp_path, env=env, text=True, timeout=120).splitlines()

    assert hashes(ROOT) == hashes(unpack("0701c22b", tmp_path))
