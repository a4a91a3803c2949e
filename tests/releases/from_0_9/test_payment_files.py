"""A ledger whose txids share one time is listed quickly, and both releases read each other's rows."""

from contextlib import closing
from hashlib import sha256
from pathlib import Path

import pytest

from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.decision import Decision
from raftcoord.limits import NodeBounds
from tests.releases.pairs import Pair
from tests.storage.dated_ledgers import COUNT, FILE_MS, count_decoded, fill_dated, list_all
from tests.storage.sample_data import moved, opened, write


def fingerprint(decisions: list[Decision]) -> str:
    return sha256(repr(decisions).encode()).hexdigest()


def store(directory: str, dating: str) -> str:
    with closing(opened(Path(directory))) as db:
        return fingerprint(fill_dated(db, dating))


def read(directory: str) -> list[str]:
    with closing(opened(Path(directory))) as db, count_decoded() as decoded:
        return [fingerprint(list_all(db)), "fast" if decoded.decisions < 15 * COUNT else "slow"]


def store_and_read(dating: str) -> str:
    stored = store("n1", dating)
    listed, speed = read("n1")
    assert listed == stored
    return speed


def read_finished_states(directory: str) -> list[str]:
    with closing(opened(Path(directory))) as db:
        ledger = Ledger(db.load().tables)
        return sorted({ledger.state(each.txid).name for each in list_all(db) if not each.outstanding})


@pytest.mark.slow("starts four processes")
def test_listing_of_a_file_is_fast(pair: Pair) -> None:
    pair.changed(store_and_read, "one time", before="slow", now="fast")
    pair.same(store_and_read, "in order", result="fast")


@pytest.mark.slow("unpacks the earlier release")
@pytest.mark.parametrize("is_earlier", [True, False])
def test_file_survives_upgrade_and_downgrade(pair: Pair, tmp_path: Path, is_earlier: bool) -> None:
    directory = str(tmp_path / "n1")
    stored = pair.run(store, directory, "one time", is_earlier=is_earlier)
    assert read(directory) == [stored, "fast"]
    assert pair.run(read, directory, is_earlier=True) == [stored, "fast"]


def test_partly_deleted_file_stays_forgotten_after_downgrade(pair: Pair, tmp_path: Path) -> None:
    with closing(opened(tmp_path / "n1", bounds=NodeBounds(retire_rows_max=10))) as db:
        fill_dated(db, "one time")
        db.write(write(changes=moved(FILE_MS + 1)))
    assert pair.run(read_finished_states, str(tmp_path / "n1"), is_earlier=True) == ["FORGOTTEN"]
