"""Listings are split into pages by size, and a truncated page is marked."""

from typing import Any

import pytest

from raftcoord import AsyncClient, limits
from raftcoord.api import answers
from raftcoord.core.tables.damages import Damage
from raftcoord.core.tables.decision import Decision
from raftcoord.core.tables.decisions import Decide
from raftcoord.limits import NodeBounds
from raftcoord.node.ledger.listings import PageBuilder, decision_row
from raftcoord.rpc import frames
from raftcoord.types import Verdict
from tests.node.world import NOW_MS, Bank, Caller, new_txid, serving_one

NAMES = tuple(f"resource-of-a-long-name-{number:08}" for number in range(limits.BRANCHES_MAX))
LARGEST = Decision(
    new_txid(), Verdict.ABORT, NAMES, NAMES, "\N{GRINNING FACE}" * limits.REASON_LENGTH_MAX, NAMES[0], 1, 1, 1
)


async def test_listing_larger_than_frame_is_paged() -> None:
    """Without paging, the resolver could never read these open decisions."""
    async with serving_one() as served:
        txids = [new_txid() for _ in range(limits.ROWS_MAX)]
        for txid in txids:
            served.consensus.log.append(Decide(txid, Verdict.COMMIT, NAMES, "", "", NOW_MS))
        async with AsyncClient.from_addresses([f"127.0.0.1:{served.node.client_port}"]) as client:
            listed = await client.admin.transactions("open", limit=limits.ROWS_MAX)
            assert [each["txid"] for each in listed] == sorted(txids, reverse=True)
            some = await client.admin.transactions("open", limit=limits.ROWS_MAX - 1, before=listed[0]["txid"])
            assert [each["txid"] for each in some] == sorted(txids, reverse=True)[1:]
        first, is_cut = answers.ROWS.read(await (await Caller.of(served)).ask("txns", {"limit": limits.ROWS_MAX}))
        assert is_cut
        assert 0 < len(first) < limits.ROWS_MAX


def test_page_size_limit_is_exact() -> None:
    each = decision_row(LARGEST)
    fitting = NodeBounds.listing_bytes_max // len(frames.get_packer()(each))
    page: PageBuilder[Any] = PageBuilder(lambda made: made, NodeBounds.listing_bytes_max)
    for _ in range(fitting):
        assert page.add(each)
    assert answers.ROWS.write(page.page) == [each] * fitting
    assert not page.add(each)
    assert answers.ROWS.write(page.page) == {"rows": [each] * fitting, "more": True}
    assert not page.add({})


def test_page_with_largest_row_fits_in_frame() -> None:
    size = len(frames.get_packer()(decision_row(LARGEST)))
    assert 6_000 < size <= 7_000
    assert NodeBounds.listing_bytes_max + size <= limits.CLIENT_FRAME_BYTES_MAX


def test_page_always_accepts_first_row() -> None:
    page: PageBuilder[Any] = PageBuilder(lambda made: made, 1)
    assert page.add({"reason": "x" * 100})
    assert not page.add({"reason": ""})
    assert len(page.page.rows) == 1


@pytest.mark.parametrize(
    "result", [{}, {"rows": []}, {"rows": [], "more": True}, {"more": True}, None, "", {"rows": [1]}]
)
def test_truncated_page_without_rows_is_invalid(result: object) -> None:
    with pytest.raises(answers.UnreadableAnswer):
        answers.ROWS.read(result)


async def test_participant_listing_is_paged() -> None:
    async with serving_one(bounds=NodeBounds(listing_bytes_max=200)) as served:
        names = [f"bank-{number}" for number in range(7)]
        for name in names:
            await Bank(name).join(served)
        async with AsyncClient.from_addresses([f"127.0.0.1:{served.node.client_port}"]) as client:
            assert [row.name for row in await client.admin.participants()] == names
        assert (await (await Caller.of(served)).ask("participants"))["more"] is True


def test_largest_damage_listing_fits_in_frame() -> None:
    widest = "\N{GRINNING FACE}"
    largest = Damage(new_txid(), NAMES[0], widest * limits.REASON_LENGTH_MAX, 1 << 47, widest * limits.WHO_LENGTH_MAX)
    rows = [largest._asdict()] * limits.DAMAGES_MAX
    assert (
        len(frames.get_packer()({"damages": rows, "pending": 1 << 40, "total": 1 << 40}))
        < limits.CLIENT_FRAME_BYTES_MAX
    )
