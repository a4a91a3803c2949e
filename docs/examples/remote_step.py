"""A saga step that calls a payment provider. Each call has its own event loop, and therefore its own HTTP client."""

import os

import httpx

from raftcoord.participants.steps import RemoteStep


class Charge(RemoteStep):
    async def do(self, txid, cents):
        await post("/charges", txid, cents)

    async def undo(self, txid, cents, result):
        await post("/refunds", txid, cents)


async def post(path, txid, cents):
    async with httpx.AsyncClient(base_url=os.environ["PROVIDER_URL"], timeout=10) as client:
        headers = {"Idempotency-Key": f"{txid}{path}"}
        response = await client.post(path, json=cents, headers=headers)
        response.raise_for_status()
