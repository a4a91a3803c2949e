"""The guide's service runs in several gunicorn workers, and keeps exact books while its Redis is killed."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.request import urlopen

import pytest

from raftcoord import testing
from raftcoord.processes.ports import find_free_ports
from tests.participants.redis.support import running
from tests.support.pages import block
from tests.support.until import until

PRELOAD_HOOK = """
def post_worker_init(worker):
    import stock

    stock.serve()
"""


@pytest.mark.slow("it starts gunicorn")
@pytest.mark.parametrize("option", ["-ksync", "-kgevent", pytest.param("--preload", marks=pytest.mark.nightly)])
def test_workers_survive_redis_restart(option: str, tmp_path: Path) -> None:
    service = block("python", "# stock.py: a Flask service")
    if option == "--preload":
        service = service.replace("\nserve_in_thread(", "\ndef serve():\n    serve_in_thread(")
        (tmp_path / "gunicorn.conf.py").write_text(PRELOAD_HOOK)
    (tmp_path / "stock.py").write_text(service)
    address = f"127.0.0.1:{find_free_ports(1)[0]}"
    with running(tmp_path / "redis") as server, testing.cluster() as cluster, cluster.client() as client:
        server.db.set("stock:tea", 60)
        environment = {"REDIS_URL": server.url, "RAFTCOORD_URL": f"raftcoord://{cluster.config.nodes[0].client}"}
        command = [sys.executable, "-m", "gunicorn", "-w2", option, "-b", address, "stock:app"]
        web = subprocess.Popen(command, cwd=tmp_path, env=os.environ | environment, stderr=subprocess.PIPE, text=True)

        def buy(number: int) -> None:
            if number == 30:
                server.kill()
                server.start()
            until(lambda: client.submit({"stock": {"item": "tea", "amount": 1}}).committed)

        try:
            with ThreadPoolExecutor(4) as buyers:
                list(buyers.map(buy, range(60)))
            until(lambda: server.db.get("sold") == b"60")
            assert client.submit({"stock": {"item": "tea", "amount": 1}}).reason == "sold out"
            assert client.submit({"stock": {"item": "tea", "amount": -1}}).reason == "invalid amount"
            with urlopen(f"http://{address}/stock/tea", timeout=20) as response:
                assert response.read().strip() == b'{"available":0}'
        finally:
            web.terminate()
            log = web.communicate(timeout=60)[1]
    assert "Traceback" not in log
