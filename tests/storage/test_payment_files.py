"""A ledger whose txids share one time is listed quickly.

``overlapping_groups.tar.gz`` is a data directory with the decisions of ``fill_dated(db, "one time")``. Each write's
decisions are stored as a group, so all groups overlap.
"""

import tarfile
from contextlib import closing
from pathlib import Path

import pytest

from raftcoord.core.tables.decision import Decision
from tests.storage.dated_ledgers import COUNT, count_decoded, fill_dated, list_all
from tests.storage.sample_data import opened

pytestmark = pytest.mark.part("rest")


def store(directory: Path, dating: str) -> list[Decision]:
    with closing(opened(directory)) as db:
        return fill_dated(db, dating)


def check_listing(directory: Path, expected: list[Decision]) -> None:
    with closing(opened(directory)) as db, count_decoded() as decoded:
        assert list_all(db) == expected
    assert decoded.decisions < 15 * COUNT


@pytest.mark.parametrize("dating", ["one time", "in order"])
def test_listing_of_a_file_is_fast(tmp_path: Path, dating: str) -> None:
    stored = store(tmp_path, dating)
    check_listing(tmp_path, stored)


def test_listing_of_overlapping_groups_is_complete_and_fast(tmp_path: Path) -> None:
    with tarfile.open(Path(__file__).with_name("overlapping_groups.tar.gz")) as archive:
        archive.extractall(tmp_path)
    expected = store(tmp_path / "reference", "one time")
    check_listing(tmp_path / "n1", expected)
    check_listing(tmp_path / "n1", expected)  # the first start has regrouped the rows
