"""A transaction that is submitted inside a block is not part of it, and a program that does so is warned."""

from __future__ import annotations

import asyncio
import warnings
from typing import Any

import pytest

from raftcoord import AsyncClient, Client
from raftcoord.client.txn.nesting import warn_if_nested
from tests.client.scripted_node import Awaited, ClientOf, cluster, committed


async def played(client_of: ClientOf, *, inside: bool) -> Any:
    async with cluster(1) as (node,):
        node.answers |= {"submit": committed()}
        async with client_of([node], grace=0.0) as client:
            if isinstance(client, Awaited):
                return await asyncio.to_thread(blocking, client._client, inside=inside)
            async with client.transaction(timeout=5):
                outcome = await client.submit({"warehouse": 1}) if inside else None
            return outcome or await client.submit({"warehouse": 1})


def blocking(client: Client, *, inside: bool) -> Any:
    with client.transaction(timeout=5):
        outcome = client.submit({"warehouse": 1}) if inside else None
    return outcome or client.submit({"warehouse": 1})


def test_submit_inside_block_warns_at_call_site(client_of: ClientOf) -> None:
    with pytest.warns(RuntimeWarning, match="committed even if the block is rolled back") as warned:
        assert asyncio.run(played(client_of, inside=True))
    assert warned[0].filename == __file__


def test_submit_after_block_does_not_warn(client_of: ClientOf) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert asyncio.run(played(client_of, inside=False))


def test_nested_transaction_warns(client_of: ClientOf) -> None:
    """A function with its own block is called inside a block. If the outer one fails, the inner one stays committed."""

    async def nest() -> None:
        async with cluster(1) as (node,), client_of([node], grace=0.0) as client:
            if isinstance(client, Awaited):
                with client._client.transaction():
                    client._client.transaction()
            else:
                async with client.transaction():
                    client.transaction()

    with pytest.warns(RuntimeWarning, match=r"transaction\(\) inside") as warned:
        asyncio.run(nest())
    assert [each.filename for each in warned] == [__file__]


def test_task_outliving_block_does_not_warn() -> None:
    async def outlive() -> None:
        async with AsyncClient.from_addresses(["127.0.0.1:1"]) as client:  # an empty block asks no node
            ended = asyncio.Event()

            async def later() -> None:
                await ended.wait()
                warn_if_nested(client, "submit")

            async with client.transaction():
                task = asyncio.create_task(later())
            ended.set()
            await task

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        asyncio.run(outlive())
