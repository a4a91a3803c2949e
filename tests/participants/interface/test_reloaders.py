"""The parent process of a development server's reloader leaves its participant to the server process."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from raftcoord import testing
from tests.support.until import until

PARTICIPANT = """
import os, sys
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.serve import serve_in_thread

class Stock(DatabaseParticipant):
    def reserve(self, connection, payload): return {"pid": os.getpid()}
    def confirm(self, connection, payload): pass
    def cancel(self, connection, payload): pass
    def close(self):
        super().close()
        os.mkdir(f"closed-{os.getpid()}")

serve_in_thread(lambda: Stock("stock", "sqlite:///stock.db"), "stock")
PORT = int(os.environ["PORT"])
"""
PROGRAMS = {
    "flask": """
from flask import Flask
Flask(__name__).run(port=PORT, use_reloader=RELOAD)
""",
    "django": """
from django.conf import settings
from django.core.management import execute_from_command_line
settings.configure(DEBUG=True, SECRET_KEY="test", ROOT_URLCONF=__name__)
urlpatterns = []
execute_from_command_line(["shop.py", "runserver", str(PORT), *([] if RELOAD else ["--noreload"])])
""",
    "uvicorn": """
import uvicorn
async def app(scope, receive, send): pass
if __name__ == "__main__":
    uvicorn.run("__main__:app", port=PORT, reload=RELOAD, lifespan="off")
""",
}


def accepts(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.parametrize(
    ("server", "reloads"),
    [
        pytest.param(server, reloads, marks=() if (server, reloads) == ("flask", True) else pytest.mark.nightly)
        for server in PROGRAMS
        for reloads in (True, False)
    ],
)
def test_only_process_that_runs_current_code_serves(server: str, reloads: bool, tmp_path: Path) -> None:
    pytest.importorskip(server)
    (tmp_path / "shop.py").write_text(f"{PARTICIPANT}RELOAD = {reloads}{PROGRAMS[server]}")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with testing.cluster() as cluster, cluster.client() as client:

        def find_serving_pid() -> int:
            return int(client.run(lambda tx: tx.call("stock", None), timeout=60)["pid"])

        env = {**os.environ, "RAFTCOORD_URL": f"raftcoord://{cluster.config.nodes[0].client}", "PORT": str(port)}
        parent = subprocess.Popen([sys.executable, "shop.py"], cwd=tmp_path, env=env, start_new_session=True)
        try:
            until(lambda: accepts(port))
            if reloads:  # both processes serve until then
                until((tmp_path / f"closed-{parent.pid}").exists)
            assert all((find_serving_pid() != parent.pid) == reloads for _ in range(10))
        finally:
            os.killpg(parent.pid, signal.SIGKILL)
            parent.wait()
