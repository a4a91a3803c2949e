"""A participant's commits are read in the order of their bytes, whatever the collation of its database."""

from contextlib import closing
from pathlib import Path

import pytest

from raftcoord import COMMIT, TxId, limits
from raftcoord._internal.env import wall_ms
from raftcoord.admin.doctor.audit import AuditReport
from raftcoord.admin.doctor.stores.sorted_copy import SortedCopy
from raftcoord.types import txid_lower_bound
from tests.admin.doctor.test_participant_reader import open_reader, run_audit
from tests.admin.doctor.wallets import Wallet, new_database, run_transaction
from tests.databases.banks import CLUSTER
from tests.databases.nodes import running

_IN_POSTGRESQL = "ALTER TABLE raftcoord_branches ALTER txid TYPE CHAR(32) COLLATE special"
_IN_MYSQL = "ALTER TABLE raftcoord_branches MODIFY txid CHAR(32) CHARACTER SET utf8mb4 COLLATE utf8mb4_danish_ci"


@pytest.mark.parametrize(
    ("kind", "changes"),
    [
        pytest.param(
            "postgresql", ["CREATE COLLATION special (provider = icu, locale = 'da')", _IN_POSTGRESQL], id="da"
        ),
        pytest.param(
            "postgresql",
            ["CREATE COLLATION special (provider = icu, locale = 'en-u-kn')", _IN_POSTGRESQL],
            id="numeric",
        ),
        pytest.param("mariadb", [_IN_MYSQL], id="mariadb"),
        pytest.param("mysql", [_IN_MYSQL], id="mysql", marks=pytest.mark.nightly),
    ],
)
def test_each_commit_is_read_once_and_in_its_own_range(
    kind: str, changes: list[str], request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Danish sorts "aa" after all other letters, and a numeric collation sorts "9a" before "10"."""
    monkeypatch.setattr(limits, "ROWS_MAX", 2)
    url = new_database(kind, request, tmp_path)
    start_ms = (wall_ms() & ~0xFF) - 0x100
    txids = [TxId.new(start_ms + end, bytes(10)) for end in (0x10, 0x9A, 0xA9, 0xAA, 0xAB, 0xAC, 0xB0)]
    with running() as nodes, closing(Wallet("bank", url)) as bank:
        bank.join(CLUSTER)
        run_transaction(url, *changes)
        for txid in txids:
            bank.prepare(txid, "order")
            nodes.client.decide(txid, COMMIT, ["bank"])
            bank.commit(txid)
            nodes.client.complete(txid)

        assert run_audit(nodes, url) == (AuditReport(agree=len(txids)), [])
        monkeypatch.setattr("raftcoord.admin.doctor.stores.sql._SCAN_ROWS", 2)
        with open_reader(url) as reader:
            for at, txid in enumerate(txids):  # check-keys reads the commits since a key's time
                since = txid_lower_bound(txid.ms)
                assert reader.list_committed(since, b"\xff" * 16, 9) == txids[at:][::-1]


@pytest.mark.parametrize("kind", ["sqlite", "postgresql", "mariadb", pytest.param("mysql", marks=pytest.mark.nightly)])
def test_ordinary_collation_needs_no_copy(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(SortedCopy, "read")
    url = new_database(kind, request, tmp_path)
    with closing(Wallet("bank", url)) as bank:
        bank.join(CLUSTER)
        if kind == "postgresql":
            run_transaction(url, "CREATE COLLATION special (provider = icu, locale = 'en-US')", _IN_POSTGRESQL)
        bank.prepare(txid := TxId.new(), "order")
        bank.commit(txid)
    with open_reader(url) as reader:
        assert reader.list_committed(bytes(16), b"\xff" * 16, 9) == [txid]
