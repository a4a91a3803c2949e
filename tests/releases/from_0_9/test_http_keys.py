"""The HTTP port accepts a key, and treats a request with a txid as before."""

from __future__ import annotations

import pytest

from raftcoord.rpc.codes import OVERLOADED, RpcError
from tests.node.http_port import served_over_http
from tests.node.world import NOW_MS, YES, Bank, new_txid
from tests.releases.pairs import Pair


async def submit_to_briefly_busy_bank(has_key: bool) -> list[object]:
    identity = {"key": "rent", "created_ms": NOW_MS} if has_key else {"txid": str(new_txid())}
    votes = iter([RpcError(OVERLOADED, "too many requests"), YES])
    async with served_over_http() as world:
        await Bank("bank", prepare=lambda _: next(votes)).join(world.served)
        response = await world.post("submit", payloads={"bank": 1}, **identity)
    return [response.status_code, response.json().get("state")]


@pytest.mark.slow("it runs a node of each release")
def test_only_a_request_with_a_key_is_retried(pair: Pair) -> None:
    pair.changed(submit_to_briefly_busy_bank, True, before=[400, None], now=[200, "COMMITTED"])
    pair.same(submit_to_briefly_busy_bank, False, result=[200, "ABORTED"])
