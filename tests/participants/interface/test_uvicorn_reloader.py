"""Under uvicorn's reloader, the server process serves a participant if it starts one, and otherwise the parent does."""

import os
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from raftcoord import RaftcoordError, testing
from tests.support.new_process import NewProcess
from tests.support.until import until

SHOP = """
import fcntl, os, pathlib, uvicorn
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.serve import serve_in_thread
from raftcoord.participants.sqlite import SqliteParticipant

class Stock(DatabaseParticipant):
    def reserve(self, connection, payload): return {"pid": os.getpid()}
    def confirm(self, connection, payload): pass
    def cancel(self, connection, payload): pass

class LockedStock(Stock):
    def __init__(self):
        self.file = open("stock.lock", "w")
        fcntl.flock(self.file, fcntl.LOCK_EX)
        super().__init__("locked", "sqlite:///locked.db")
    def close(self):
        super().close()
        self.file.close()

async def app(scope, receive, send):
    pathlib.Path("started").touch()

serve_in_thread(SqliteParticipant(pathlib.Path("accounts.db")), "accounts")  # only one process can open the file
SqliteParticipant(pathlib.Path("more-accounts.db")).close()
serve_in_thread(lambda: SqliteParticipant(pathlib.Path("more-accounts.db")), "more-accounts")
serve_in_thread(LockedStock(), "locked")
serve_in_thread(lambda: Stock("unguarded", "sqlite:///unguarded.db"), "unguarded")
if __name__ == "__main__":
    serve_in_thread(lambda: Stock("guarded", "sqlite:///guarded.db"), "guarded")
    uvicorn.run("__main__:app", port=0, reload=True)
"""


def find_server(name: str) -> str:
    def call(name: str) -> str:
        with suppress(RaftcoordError):
            pid = client.run(lambda tx: tx.call(name, None), attempts=1, timeout=5)["pid"]
            return "parent" if pid == parent.pid else "child"
        return "nobody"

    lines = [each for each in SHOP.splitlines() if name == "unguarded" or not re.search(r"accounts.db|Stock\(\)", each)]
    Path("shop.py").write_text("\n".join(lines))
    with testing.cluster() as cluster, cluster.client() as client:
        environment = os.environ | {"RAFTCOORD_URL": f"raftcoord://{cluster.config.nodes[0].client}"}
        with subprocess.Popen([sys.executable, "shop.py"], env=environment) as parent:
            try:
                until(Path("started").exists, seconds=60)
                if name == "unguarded":
                    until(lambda: all(call(each) == "child" for each in [name, "locked"] * 10))
                return call(name)
            finally:
                parent.terminate()


@pytest.mark.slow("it starts two development servers")
def test_some_process_serves_the_participant(in_new_process: NewProcess) -> None:
    assert in_new_process(find_server, "guarded") == "parent"
    assert in_new_process(find_server, "unguarded") == "child"
