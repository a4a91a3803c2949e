"""The commands of "Deploy a cluster and participants" work on empty hosts. ``pytest -s`` prints a transcript."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.judges.networks.deployment import AS_CALLER, BANK, Reader, empty_deployment
from tests.support.pages import section
from tests.support.until import until

pytestmark = [pytest.mark.nightly, pytest.mark.cluster]

TRAFFIC = """
import select, sys, raftcoord

with raftcoord.Client.from_env() as client:
    while not select.select([sys.stdin], [], [], 0.05)[0]:
        for cents in (1, -1):
            payloads = {"alice": {"account": 1, "cents": -cents}, "bob": {"account": 1, "cents": cents}}
            print(client.submit(payloads, timeout=60, wait="completed").state, flush=True)
"""


@contextmanager
def under_traffic(reader: Reader) -> Iterator[None]:
    """Move a cent back and forth during the block, without retries, and assert that every transfer commits."""
    (reader.hosts.home("admin") / "traffic.py").write_text(TRAFFIC)
    caller = reader.hosts.start("admin", f"{AS_CALLER} python traffic.py")
    assert caller.stdout is not None
    assert caller.stdout.readline() == "COMMITTED\n"
    yield
    states = caller.communicate("stop", timeout=180)[0].splitlines()
    assert set(states) == {"COMMITTED"}
    print(f"-- all {len(states)} concurrent transfers committed")


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    with empty_deployment(tmp_path) as made:
        yield made


def add_field(reader: Reader) -> None:
    program = BANK.read_text().replace("cents: int\n", 'cents: int\n    note: str = ""\n')
    for host in ("host1", "host2"):
        (reader.hosts.home(host) / "bank.py").write_text(program)
    with under_traffic(reader):
        reader.follow("Deploy a new version")
    reader.run("admin", """sed -i 's/: 300/: 300, "note": "rent"/' pay.py""")


def rename_bob(reader: Reader) -> None:
    with under_traffic(reader):
        reader.run(
            "admin",
            "raftcoord certs issue participant:robert",
            "sed s/0:9465/0:9466/ bob.env > robert.env",
            "scp -p robert.env certs/participant.robert.pem root@host2:raftcoord",
        )
        reader.run(
            "host2",
            "install -m 0600 -o bank -t /etc/raftcoord/bank participant.robert.pem robert.env",
            "systemctl enable --now raftcoord-participant@robert",
            "curl -fsS --retry 7 --retry-connrefused http://127.0.0.1:9466/ready",
        )
    reader.run("admin", "sed -i s/bob/robert/ pay.py")
    until(lambda: "bob" not in reader.hosts.run("admin", "raftcoord txn ls --state open"), "bob has finished")
    reader.type(section("Retire a participant"))


def test_participants_are_deployed_changed_and_retired(reader: Reader) -> None:
    reader.deploy()

    add_field(reader)
    assert "COMMITTED" in reader.run("admin", f"{AS_CALLER} python pay.py")
    assert reader.balances() == [400, 1600]
    assert reader.follow("What to keep for a restore").splitlines()[-1].startswith("0 contradictions")

    rename_bob(reader)
    assert "bob" not in reader.run("admin", "raftcoord participant ls")

    reader.machines.destroy("host1")
    print("-- host1 is destroyed")
    assert "COMMITTED" in reader.run("admin", f"{AS_CALLER} python pay.py")
    until(lambda: reader.balances() == [100, 1900], "both accounts have applied the payment")
