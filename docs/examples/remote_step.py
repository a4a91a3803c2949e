"""A saga step that pays by card. Each call has its own event loop, and therefore its own HTTP client.

The provider finds a payment by the reference that ``do`` has given it. A void succeeds even if the reference is
unknown, and the provider then rejects a later authorization with that reference.
"""

import os

import httpx

from raftcoord.participants.steps import RemoteStep, VoteNo


class Charge(RemoteStep):
    async def do(self, txid, payment):
        response = await post("/authorizations", txid, card=payment["card"], cents=payment["cents"])
        if response.status_code == 402:
            raise VoteNo("the card was declined", code="card-declined")
        response.raise_for_status()  # any other error is retried with the same txid
        return response.json()["id"]

    async def confirm(self, txid, payment, authorization):
        response = await post("/captures", txid, authorization=authorization)
        response.raise_for_status()

    async def undo(self, txid, payment, authorization):
        response = await post("/voids", txid)  # authorization is None if the response to do was lost
        response.raise_for_status()


async def post(path, txid, **fields):
    async with httpx.AsyncClient(base_url=os.environ["PROVIDER_URL"], timeout=10) as client:
        headers = {"Idempotency-Key": f"{txid}{path}"}
        return await client.post(path, json={"reference": str(txid), **fields}, headers=headers)
