"""The HTTP port retries a request that has a key, but not one that has a txid."""

import pytest

from raftcoord.rpc.codes import OVERLOADED, RpcError
from tests.node.http.http_port import served_over_http
from tests.node.world import NOW_MS, YES, Bank, new_txid
from tests.support.new_process import NewProcess


async def submit_to_briefly_busy_bank(has_key: bool) -> list[object]:
    identity = {"key": "rent", "created_ms": NOW_MS} if has_key else {"txid": str(new_txid())}
    votes = iter([RpcError(OVERLOADED, "too many requests"), YES])
    async with served_over_http() as world:
        await Bank("bank", prepare=lambda _: next(votes)).join(world.served)
        response = await world.post("submit", payloads={"bank": 1}, **identity)
    return [response.status_code, response.json().get("state")]


@pytest.mark.slow("runs a node in each of two processes")
def test_only_a_request_with_a_key_is_retried(in_new_process: NewProcess) -> None:
    assert in_new_process(submit_to_briefly_busy_bank, True) == [200, "COMMITTED"]
    assert in_new_process(submit_to_briefly_busy_bank, False) == [200, "ABORTED"]
