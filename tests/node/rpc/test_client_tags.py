"""A node names each prepare's client to the participant, and keeps a batch job from filling the way there."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from raftcoord.limits import NodeBounds
from raftcoord.rpc import codes
from raftcoord.rpc.connection import Connection
from raftcoord.tls.authority import Authority
from raftcoord.tls.keyring import Keyring
from raftcoord.tls.principals import Principal
from tests.node.local_consensus import Log
from tests.node.world import SILENCE, YES, Bank, Caller, End, dial, new_txid, serving, serving_one
from tests.support.until import async_until

REAL_TIME = True  # connections in memory all have the same address

PATIENT_MS = 60_000
ARGUMENTS = {
    "submit": ({"bank": 1}, PATIENT_MS, "decided"),
    "saga": ({"bank": 1}, PATIENT_MS, "decided"),
    "call": ("bank", 1, PATIENT_MS, PATIENT_MS),
}


class RecordingBank(Bank):
    """Records the parameters that follow each prepare's timeout."""

    def __init__(self) -> None:
        super().__init__("bank")
        self.origins: list[list[Any]] = []

    def on_request(self, conn: Connection, request_id: int, method: str, params: list[Any]) -> None:
        if method == "prepare":
            self.origins.append(params[3:])
        super().on_request(conn, request_id, method, params)


@pytest.mark.parametrize("method", ARGUMENTS)
async def test_each_connection_has_its_own_tag_without_tls(method: str) -> None:
    async with serving_one() as served:
        bank = RecordingBank()
        await bank.join(served)
        one, other = await Caller.of(served), await Caller.of(served)
        for caller in one, one, other:
            await caller.ask(method, new_txid(), *ARGUMENTS[method])
        first, second, third = bank.origins
        assert first == second != third
        assert first[0] is (method == "call")


async def test_identity_has_one_tag_at_every_node(tmp_path: Path) -> None:
    authority = Authority.init(tmp_path, "test")
    for name in "n1", "n2":
        authority.issue(Principal.parse(f"node:{name}"))
    job = authority.issue(Principal.parse("client:job"))
    shop = authority.issue(Principal.parse("client:shop"))
    keyring = Keyring(authority.issue(Principal.parse("participant:bank")))
    async with serving(Log("n1", "n2"), certificates=tmp_path) as (n1, n2):
        bank = RecordingBank()
        bank.tls = keyring.dialer()
        await bank.join(n1, n2)
        for served, certificate in (n1, job), (n2, job), (n1, shop):
            conn, _ = await dial(served, End(), "client", {}, Keyring(certificate).dialer())
            await Caller(conn).submit(new_txid(), "bank")
        first, second, third = bank.origins
        assert first == second != third


async def test_full_participant_still_accepts_client_with_few_requests() -> None:
    async with serving_one(bounds=NodeBounds(prepares_open_max=8)) as served:
        bank = await Bank("bank", prepare=SILENCE).join(served)
        job, shop, latecomer = [await Caller.of(served) for _ in range(3)]
        asked = [job.submit(new_txid(), "bank", timeout_ms=PATIENT_MS) for _ in range(8)]
        assert (await job.refused("submit", new_txid(), *ARGUMENTS["submit"])).code == codes.OVERLOADED
        asked += [shop.submit(new_txid(), "bank", timeout_ms=PATIENT_MS) for _ in range(2)]
        assert (await shop.refused("submit", new_txid(), *ARGUMENTS["submit"])).code == codes.OVERLOADED
        asked += [latecomer.submit(new_txid(), "bank", timeout_ms=PATIENT_MS) for _ in range(2)]
        await async_until(lambda: len(bank.heard) == 12)
        last = await Caller.of(served)
        assert (await last.refused("submit", new_txid(), *ARGUMENTS["submit"])).code == codes.OVERLOADED
        bank.speak(YES)
        await asyncio.gather(*asked)
        assert not served.node.sessions.pick("bank").endpoint._open_by_client


async def test_outcomes_of_clients_take_turns() -> None:
    async with serving_one(bounds=NodeBounds(deliveries_in_flight_max=1)) as served:
        bank = await Bank("bank", commit=SILENCE).join(served)
        job, shop = await Caller.of(served), await Caller.of(served)
        txids = [new_txid() for _ in range(5)]
        for txid in txids:
            await (shop if txid == txids[-1] else job).submit(txid, "bank")
        await bank.hears("commit", txids[0])
        bank.script["commit"] = True
        bank.speak(True)
        await bank.hears("commit", txids[3])
        assert [txids.index(txid) for method, txid in bank.heard if method == "commit"] == [0, 1, 4, 2, 3]
