"""``participant run`` and ``participant http`` join a TLS cluster with a URL and their own certificate."""

import json
import os
import subprocess
import sys
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from raftcoord.processes.local_cluster import write_local_config
from tests.support.new_process import NewProcess

COMMAND = [sys.executable, "-P", "-c", "from raftcoord_cli.entry import main; main()"]
STATE = {"identity": "ab" * 16, "cluster": "", "prepared": []}


class IdleService(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        STATE["cluster"] = STATE["cluster"] or request.get("cluster", "")
        self.do_GET()

    def do_GET(self) -> None:
        body = json.dumps(STATE).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def read_state(name: str, arguments: list[str]) -> str:
    command = [*COMMAND, "participant", *arguments]
    environment = {**os.environ, "RAFTCOORD_CREDENTIALS": f"../certs/participant.{name}.pem"}
    with subprocess.Popen(
        command, cwd="host", env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        try:
            for line in process.stdout or ():
                if f"participant {name} ready" in line:
                    return "ready"
                if "no member of the cluster responded" in line:
                    return "waits"
            return "exits"
        finally:
            process.kill()


def start_participants(options: list[str]) -> list[str]:
    config = write_local_config(Path.cwd(), nodes=1)
    Path("host").mkdir()
    with ExitStack() as stack:
        stack.callback(subprocess.run, [*COMMAND, "down"], check=True)
        subprocess.run([*COMMAND, "up", "-d", "--tls"], check=True)
        subprocess.run([*COMMAND, "certs", "issue", "participant:bank", "participant:stock"], check=True)
        server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), IdleService))
        threading.Thread(target=server.serve_forever).start()
        stack.callback(server.shutdown)
        commands = {
            "bank": ["run", "--name", "bank", "--db", "bank.db"],
            "stock": ["http", "stock", "--url", f"http://127.0.0.1:{server.server_port}"],
        }
        os.environ["RAFTCOORD_URL"] = f"raftcoord://{config.nodes[0].client}"
        return [read_state(name, [*arguments, *options]) for name, arguments in commands.items()]


@pytest.mark.slow("starts a node and two participants twice")
def test_participant_commands_join_by_url(in_new_process: NewProcess) -> None:
    assert in_new_process(start_participants, []) == ["ready", "ready"]
    assert in_new_process(start_participants, ["-c", "../cluster.yaml"]) == ["ready", "ready"]
