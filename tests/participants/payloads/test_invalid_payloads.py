"""A participant logs and counts the payloads that do not fit its class."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from raftcoord._internal.env import Env
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.worker import Worker
from raftcoord.telemetry.metrics import BranchMetrics
from raftcoord.types import TxId, VoteKind


@dataclass
class Charge:
    cents: int


class Wallet(DatabaseParticipant):
    payload = Charge

    def reserve(self, connection: Any, payload: Charge) -> None:
        raise VoteNo("insufficient funds")

    def confirm(self, connection: Any, payload: Charge) -> None: ...
    def cancel(self, connection: Any, payload: Charge) -> None: ...


def test_every_invalid_payload_is_counted_and_the_first_are_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    wallet = Wallet("wallet", f"sqlite:///{tmp_path}/wallet.db")
    registry = CollectorRegistry()
    registry.register(BranchMetrics([Worker(wallet, "wallet", [], Env.real()).tally]))
    txids = [TxId.new() for _ in range(200)]
    assert wallet.prepare(TxId.new(), {"cents": 1}).reason == "insufficient funds"
    for number, txid in enumerate(txids):
        assert wallet.prepare(txid, {"cents": f"secret {number}"}).kind is VoteKind.NO
    wallet.close()
    assert registry.get_sample_value("raftcoord_invalid_payloads_total", {"branch": "wallet"}) == len(txids)
    assert len(caplog.text.splitlines()) == 10
    assert f"refused the invalid payload of transaction {txids[0]}" in caplog.text
    assert "secret" not in caplog.text
