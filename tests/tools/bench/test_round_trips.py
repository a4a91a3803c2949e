"""The simulated network. Times have only lower bounds, which hold on a machine of any speed."""

import socket
from contextlib import ExitStack, closing
from unittest import mock

import pytest

from raftcoord.tools.bench import round_trips
from raftcoord.tools.bench.databases import bench_databases
from raftcoord.tools.bench.measurement import BenchOptions
from raftcoord.tools.bench.round_trips import CountingProxy, measure_round_trip_ms, proxy_database_url
from raftcoord.tools.database_servers import DatabaseServer


def test_measured_round_trip_includes_the_delay(postgresql: DatabaseServer) -> None:
    with ExitStack() as stack:
        assert proxy_database_url(stack, postgresql.url(), 0) == postgresql.url()
        assert measure_round_trip_ms(proxy_database_url(stack, postgresql.url(), 5)) >= 5


def test_proxy_delivers_delayed_data_after_client_closes() -> None:
    pieces = [bytes([number]) * 1000 for number in range(100)]
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        closing(CountingProxy(f"test://127.0.0.1:{listener.getsockname()[1]}/", 20)) as proxy,
    ):
        with socket.create_connection(("127.0.0.1", proxy.port)) as client:
            for piece in pieces:
                client.sendall(piece)
        with listener.accept()[0] as server, server.makefile("rb") as received:
            assert received.read() == b"".join(pieces)


@pytest.mark.nightly
@pytest.mark.cluster
def test_delay_applies_to_databases_and_nodes() -> None:
    proxies = []

    def recorded(url: str, delay_ms: float) -> CountingProxy:
        proxies.append(CountingProxy(url, delay_ms))
        return proxies[-1]

    with mock.patch.object(round_trips, "CountingProxy", recorded):
        (found,) = bench_databases(
            BenchOptions(pairs=("postgresql",), workers=(1,), seconds=2, round_trip_ms=5)
        ).results
    assert found.round_trip_ms >= 5
    assert min(found.plain.latency_ms_p50, found.coordinated.latency_ms_p50) >= 30
    # The nodes report their real addresses, and the client must not switch to those.
    assert sum(each.round_trips for each in proxies if each.url.startswith("raftcoord:")) > found.coordinated.transfers
