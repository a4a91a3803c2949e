"""Each file of tests belongs to exactly one worker."""

from __future__ import annotations

import pytest

from tests.support.shards import divide

TEXTS = {
    "long": "",
    "nodes": "@pytest.mark." + "cluster",
    "more nodes": "pytestmark = [pytest.mark." + "cluster, slow]",
    "grown": "pytest.mark.xdist_" + 'group("grown")',
    "also grown": "pytest.mark.xdist_" + 'group("grown")',
    **{f"new {number}": "" for number in range(12)},
}


@pytest.mark.parametrize("count", [1, 2, 4, 40])
def test_each_file_is_in_one_part_with_its_group(count: int) -> None:
    parts = divide(TEXTS, {"long": 16, "deleted": 100}, count)
    assert sorted(name for part in parts for name in part) == sorted(TEXTS)
    assert all(("nodes" in part, "grown" in part) == ("more nodes" in part, "also grown" in part) for part in parts)


def test_parts_take_the_same_time() -> None:
    assert [len(part) for part in divide(TEXTS, {"long": 16}, 2)] == [1, 16]
