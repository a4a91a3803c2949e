"""The process of the SQLite participant: start, end, and restart after kill -9."""

import asyncio
import signal
from pathlib import Path

import pytest

from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.participants.sqlite.__main__ import main
from raftcoord.types import State, TxId
from tests.participants.sqlite.processes import cluster_yaml, line_of, process
from tests.participants.worker.fake_node import FakeNode, listening
from tests.support.until import async_until

pytestmark = pytest.mark.real_start

ADD = [{"op": "add", "key": "alice", "amount": -10, "min": 0}]


def test_process_serves_until_sigterm(tmp_path: Path) -> None:
    async def test() -> None:
        async with listening(FakeNode()) as (node,):
            config = cluster_yaml(tmp_path, node)
            with process(config, tmp_path / "bank.db", "--open", "alice=100", "--open", "a=b=7") as running:
                assert await line_of(running) == b"raftcoord participant bank-a ready\n"
                t = TxId.new()
                assert await node.prepare(t, ADD) == [1, ""]
                assert await node.ask("commit", t) is True
                running.send_signal(signal.SIGTERM)
                assert await asyncio.to_thread(running.wait, 60) == 0
            with process(config, tmp_path / "bank.db", "--open", "alice=100") as running:
                assert await line_of(running) == b"raftcoord participant bank-a ready\n"

    asyncio.run(test())
    bank = SqliteParticipant(tmp_path / "bank.db")
    assert bank.balances() == {"alice": 90, "a=b": 7}
    bank.close()


def test_restart_finishes_prepared_branches(tmp_path: Path) -> None:
    async def test() -> None:
        async with listening(FakeNode()) as (node,):
            config, t = cluster_yaml(tmp_path, node), TxId.new()
            with process(config, tmp_path / "bank.db", "--open", "alice=100") as running:
                assert await node.prepare(t, ADD) == [1, ""]
                running.kill()
                await asyncio.to_thread(running.wait, 60)
            node.outcome = lambda method, txid: State.COMMITTED
            with process(config, tmp_path / "bank.db") as running:
                await async_until(lambda: node.asked == [("status", t)])
                assert await node.ask("commit", t) is True

    asyncio.run(test())
    bank = SqliteParticipant(tmp_path / "bank.db")
    assert bank.balance("alice") == 90
    bank.close()


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--config", "nowhere.yaml", "--db", "bank.db"], "nowhere.yaml"),
        (["--db", "nowhere/bank.db"], "create the directory"),
        (["--db", "bank.db", "--open", "alice"], "expected KEY=AMOUNT"),
        (["--db", "bank.db", "--open", "alice=1.5"], "integer amount (cents)"),
    ],
)
def test_invalid_argument_exits_2_without_traceback(
    tmp_path: Path,
    arguments: list[str],
    words: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    node = FakeNode()
    node.port = 9
    cluster_yaml(tmp_path, node)
    assert main(["--name", "bank-a", *arguments]) == 2
    said = capsys.readouterr().err
    assert words in said
    assert "Traceback" not in said


def test_invalid_name_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    node = FakeNode()
    node.port = 9
    config = cluster_yaml(tmp_path, node)
    assert main(["--config", str(config), "--name", "Bank A", "--db", str(tmp_path / "bank.db")]) == 2
    assert "is not a name" in capsys.readouterr().err
