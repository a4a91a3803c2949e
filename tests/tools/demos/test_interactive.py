"""``raftcoord demo --hold`` accepts faults over HTTP, then audits and cleans up on Ctrl-C."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

pytest.importorskip("uvicorn")
pytest.importorskip("starlette")
pytest.importorskip("prometheus_client")

import httpx

from raftcoord.client.transport.settings import NodeAddress
from raftcoord.node.http.cluster import ClusterNodes
from raftcoord.processes.ports import find_free_ports
from raftcoord.tools.database_servers import list_child_pids
from raftcoord.tools.demos.interactive_page import serve_dashboard
from tests.support.until import until

COMMAND = [sys.executable, "-c", "from raftcoord_cli.main import main; main()", "demo", "--hold", "-o", "json"]


class RunningDemo(NamedTuple):
    process: subprocess.Popen[str]
    http: httpx.Client
    directory: Path

    def act(self, what: str, name: str) -> httpx.Response:
        return self.http.post("/v1/act", json={"what": what, "name": name})

    def cluster(self) -> dict[str, Any]:
        return self.http.get("/v1/cluster").json()


@pytest.fixture
def held(tmp_path: Path) -> Iterator[RunningDemo]:
    with subprocess.Popen(
        COMMAND,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "TMPDIR": str(tmp_path), "PYTHONUNBUFFERED": "1"},
        start_new_session=True,
    ) as process:
        try:
            assert process.stderr is not None
            said = process.stderr.readline()
            assert said.startswith("{"), said + process.stderr.read()
            with httpx.Client(base_url=json.loads(said)["dashboard"], timeout=20) as http:
                yield RunningDemo(process, http, tmp_path)
        finally:
            process.send_signal(signal.SIGTERM)


@pytest.mark.nightly
@pytest.mark.cluster
def test_manually_injected_faults_pass_audit(held: RunningDemo) -> None:
    cluster = held.cluster()
    leader = cluster["leader"]
    assert cluster["acts"][leader] == ["kill", "pause", "cut off"]
    other, third = (name for name in cluster["nodes"] if name != leader)
    assert held.act("kill", leader).json() == {"done": True}
    until(lambda: "why" in held.cluster()["nodes"][leader], "the dashboard shows that the leader is down")
    until(lambda: held.cluster()["leader"] in (other, third), "another node leads")
    refused = held.act("kill", leader)
    assert refused.status_code == 400
    assert f"{leader}: restart" in refused.json()["message"]
    assert held.act("restart", leader).status_code == 200
    assert held.act("cut off", other).status_code == 200
    until(lambda: held.cluster()["nodes"][other].get("leader") is None, "the isolated node has no leader")
    assert held.act("pause", third).status_code == 200  # and so no majority is left
    assert held.act("kill", "bank-home").status_code == 200
    children = list(list_child_pids(held.process.pid))
    held.process.send_signal(signal.SIGINT)
    out, err = held.process.communicate()
    report = json.loads(out)
    assert (held.process.returncode, report["held"]) == (0, True), (report["verdict"], err)
    assert [bool(fault["healed"]) for fault in report["faults"]] == [True] * 4
    assert report["figures"]["committed"] > 0
    assert not list(held.directory.iterdir())
    assert not [pid for pid in children if Path(f"/proc/{pid}").exists()]


class FakeControls:
    """Fake dashboard controls that record the requested actions."""

    def __init__(self) -> None:
        self.acts: list[tuple[str, str]] = []

    async def apply_action(self, what: str, name: str) -> None:
        self.acts.append((what, name))


def test_dashboard_rejects_cross_origin_actions() -> None:
    """A browser sends such requests for any page that its user visits."""
    playground: Any = FakeControls()
    kill = {"what": "kill", "name": "n1"}
    node = NodeAddress("127.0.0.1", find_free_ports(1)[0], "n1")

    async def ask() -> None:
        async with (
            serve_dashboard(ClusterNodes("demo", [node], {}), playground) as address,
            httpx.AsyncClient(base_url=address, timeout=20) as http,
        ):
            assert (await http.get("/v1/act", params=kill)).status_code == 405
            plain = {"Content-Type": "text/plain"}
            assert (await http.post("/v1/act", content=json.dumps(kill), headers=plain)).status_code == 415
            assert (await http.post("/v1/act", json=kill, headers={"Host": "evil.example"})).status_code == 421
            assert (await http.get("/v1/decide")).status_code == 404
            assert playground.acts == []
            assert (await http.post("/v1/act", json=kill)).status_code == 200

    asyncio.run(ask())
    assert playground.acts == [("kill", "n1")]
