"""A program that overrides ``decide``, such as a crash test, sees the decision of each block."""

import asyncio
from typing import Any

from raftcoord import Outcome, Verdict, testing


def test_decide_patched_inside_block_is_used() -> None:
    seen = []
    with testing.cluster() as cluster:
        client = cluster.client()
        original = client.decide

        def decide(*args: Any, **options: Any) -> Outcome:
            seen.append(args[:2])
            return original(*args, **options)

        with client.transaction() as tx:
            txid = tx.txid
            client.decide = decide  # type: ignore[method-assign]
    assert seen == [(txid, Verdict.COMMIT)]


def test_asynchronous_override_is_awaited() -> None:
    async def commit() -> None:
        async with cluster.async_client() as client:
            original = client.decide

            async def decide(*args: Any, **options: Any) -> Outcome:
                seen.append(await original(*args, **options))
                return seen[-1]

            client.decide = decide  # type: ignore[method-assign]
            async with client.transaction() as tx:
                assert tx.txid is not None
            assert seen == [tx.outcome]

    seen: list[Outcome] = []
    with testing.cluster() as cluster:
        asyncio.run(commit())
