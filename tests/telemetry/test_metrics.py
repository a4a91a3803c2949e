"""A participant's Prometheus metrics and their HTTP port."""

import asyncio
import socket
import subprocess
import sys
import urllib.request
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from unittest import mock

import pytest

from raftcoord.config import Address
from raftcoord.errors import ConfigError
from raftcoord.processes.ports import find_free_ports
from raftcoord.telemetry.counters import BranchTally
from raftcoord.types import TxId
from tests.participants.sqlite.processes import cluster_yaml
from tests.participants.toy_participants import Toy
from tests.participants.worker.fake_node import FakeNode, listening, serving
from tests.support.until import async_until

pytest.importorskip("prometheus_client")

from prometheus_client.parser import text_string_to_metric_families

from raftcoord.telemetry.metrics import served

HERE = Address("127.0.0.1", 0)


def scraped(port: int) -> dict[tuple[str, ...], float]:
    """Return raftcoord's samples, keyed by name and label values."""
    text = urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=10).read().decode()
    samples = [sample for family in text_string_to_metric_families(text) for sample in family.samples]
    return {(each.name, *each.labels.values()): each.value for each in samples if each.name.startswith("raftcoord_")}


def test_votes_outcomes_and_prepared_branches_are_counted(tmp_path: Path) -> None:
    async def test() -> None:
        node = FakeNode()
        async with serving(Toy(tmp_path), node) as worker:
            old, committed, aborted = TxId.new(1_000_000), TxId.new(), TxId.new()
            for txid in (old, committed, aborted):
                await node.prepare(txid, "word")
            await node.prepare(TxId.new(), "")
            await node.ask("commit", committed)
            await node.ask("abort", aborted)
            await node.ask("commit", TxId.new())
            with served(HERE, [worker.tally]) as port:
                told = await asyncio.to_thread(scraped, port)
        assert told["raftcoord_prepared_branches", "bank-a", "0"] == 1
        assert told["raftcoord_prepared_branches", "bank-a", "3600"] == 1
        assert told["raftcoord_prepared_oldest_age_seconds", "bank-a"] > 50 * 365 * 86_400
        assert [told["raftcoord_votes_total", "bank-a", vote] for vote in ("YES", "NO", "READ_ONLY")] == [3, 1, 0]
        assert told["raftcoord_branch_outcomes_total", "bank-a", "COMMIT"] == 1
        assert told["raftcoord_branch_outcomes_total", "bank-a", "ABORT"] == 1
        assert told["raftcoord_last_failure_timestamp_seconds", "bank-a", "not prepared"] > 1.7e9
        assert told["raftcoord_connected_nodes", "bank-a"] == 1
        assert ("raftcoord_resource_reachable", "bank-a") not in told

    asyncio.run(test())


def test_connected_nodes_gauge_drops_to_zero(tmp_path: Path) -> None:
    async def test() -> None:
        node = FakeNode()
        async with serving(Toy(tmp_path), node) as worker:
            with served(HERE, [worker.tally]) as port:
                assert (await asyncio.to_thread(scraped, port))["raftcoord_connected_nodes", "bank-a"] == 1
                await node.stop()
                await async_until(lambda: not worker.ready.is_set())
                assert (await asyncio.to_thread(scraped, port))["raftcoord_connected_nodes", "bank-a"] == 0

    asyncio.run(test())


def get_readiness(port: int) -> tuple[int, str]:
    with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        connection.request("GET", "/ready")
        response = connection.getresponse()
        return response.status, response.read().decode()


def test_ready_needs_a_node_and_a_working_store(tmp_path: Path) -> None:
    class Troubled(Toy):
        trouble = ""

        def state_trouble(self) -> str:
            return self.trouble

    async def test() -> None:
        node = FakeNode()
        toy = Troubled(tmp_path)
        async with serving(toy, node) as worker:
            with served(HERE, [worker.tally], checks=[worker._check_readiness]) as port:
                toy.trouble = "db.internal is down"
                await node.prepare(TxId.new(), "one")
                assert get_readiness(port) == (503, "participant bank-a cannot use its store; see its log\n")
                toy.trouble = ""
                await node.prepare(TxId.new(), "two")
                assert get_readiness(port) == (200, "ready\n")
                await node.stop()
                await async_until(lambda: not worker.ready.is_set())
                assert get_readiness(port) == (503, "participant bank-a is not connected to any node; see its log\n")
                worker.stop()
                assert get_readiness(port) == (503, "participant bank-a is stopping\n")

    asyncio.run(test())


def tally() -> BranchTally:
    return BranchTally("bank-a", list, lambda: 0)


def test_idle_connection_does_not_block_metrics_port() -> None:
    with served(HERE, [tally()]) as port, socket.create_connection(("127.0.0.1", port)) as silent:
        silent.sendall(b"GET /metrics HTTP/1.1\r\n")
        assert ("raftcoord_branch_retries_total", "bank-a") in scraped(port)


def test_port_in_use_error_names_port() -> None:
    with (
        served(HERE, [tally()]) as port,
        pytest.raises(ConfigError, match=rf"127\.0\.0\.1:{port} for metrics cannot be opened: Address already in use"),
        served(Address("127.0.0.1", port), [tally()]),
    ):
        pass


def test_missing_prometheus_client_gives_install_hint() -> None:
    program = "import sys; sys.modules['prometheus_client'] = None; import raftcoord.telemetry.metrics"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.stderr.splitlines()[-1].endswith(
        "ConfigError: metrics need another package: pip install prometheus-client"
    )


def participant(directory: Path, config: Path, port: int) -> subprocess.Popen[bytes]:
    """Run ``raftcoord participant run`` as a process."""
    options = ["--name", "bank-a", "--db", "a.db", "--metrics", f"127.0.0.1:{port}", "-c", str(config)]
    program = "from raftcoord_cli.main import main; main()"
    command = [sys.executable, "-c", program, "participant", "run", *options]
    return subprocess.Popen(command, stdout=subprocess.PIPE, cwd=directory)


def test_participant_run_serves_metrics_until_stopped(tmp_path: Path) -> None:
    (port,) = find_free_ports(1)

    async def test() -> None:
        async with listening(FakeNode()) as (node,):
            with participant(tmp_path, cluster_yaml(tmp_path, node), port) as running:
                assert running.stdout is not None
                assert b"ready" in await asyncio.to_thread(running.stdout.readline)
                assert (await asyncio.to_thread(scraped, port))["raftcoord_connected_nodes", "bank-a"] == 1
                running.terminate()
                assert await asyncio.to_thread(running.wait, 20) == 0

    asyncio.run(test())


def test_port_answers_while_no_thread_can_start() -> None:
    tally = BranchTally("bank", set, lambda: 0)
    with served(HERE, [tally]) as port, mock.patch("threading.Thread.start", side_effect=MemoryError):
        assert scraped(port)
