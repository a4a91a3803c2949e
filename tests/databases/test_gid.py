"""Gids are written and read back exactly, and every other name belongs to another program."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcoord import LocalProtocolError, TxId, limits
from raftcoord.databases import gid
from raftcoord.databases.gid import POSTGRESQL_BYTES_MAX
from tests.databases.xa import XA_PART_BYTES_MAX

CLUSTER = "0123456789abcdef"
TXID = TxId.parse("01a1ffb8d82170638f1d83752131d4de")


def test_gid_round_trips() -> None:
    made = gid.make(CLUSTER, TXID, "ledger")
    assert str(made) == f"rc1.{CLUSTER}.{TXID}.ledger"
    assert made.xid == f"'rc1.{CLUSTER}.{TXID}','ledger'"
    assert gid.parse(str(made)) == made
    row = (1, len(made.gtrid), len(made.branch), made.gtrid + made.branch)
    assert gid.parse_xa(*row) == made
    assert gid.parse_xa(*row[:3], row[3].encode()) == made


def test_gid_length_limit_fits_every_database() -> None:
    made = gid.make(CLUSTER, TXID, "b" * limits.NAME_LENGTH_MAX)
    assert len(str(made)) <= POSTGRESQL_BYTES_MAX
    assert len(made.gtrid) <= XA_PART_BYTES_MAX
    assert len(made.branch) <= XA_PART_BYTES_MAX
    with pytest.raises(LocalProtocolError, match="is not a name"):
        gid.make(CLUSTER, TXID, "b" * (limits.NAME_LENGTH_MAX + 1))


@pytest.mark.parametrize(
    "branch", ["", "Ledger", "led_ger", "led.ger", "led'ger", "-ledger", "ledger-", "ü", None, 1, b"a"]
)
def test_invalid_branch_name_is_rejected(branch: object) -> None:
    with pytest.raises(LocalProtocolError, match="is not a name"):
        gid.make(CLUSTER, TXID, branch)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "rc1.",
        f"rc2.{CLUSTER}.{TXID}.ledger",
        f"rc1.{CLUSTER}.{TXID}",
        f"rc1.{CLUSTER}.{TXID}.ledger.more",
        f"rc1.{CLUSTER}.{str(TXID).upper()}.ledger",
        f"rc1.{CLUSTER}.{TXID}.Ledger",
        f"rc1.{CLUSTER.upper()}.{TXID}.ledger",
        f"rc1.{CLUSTER}.{'0' * 32}.ledger",
        f" rc1.{CLUSTER}.{TXID}.ledger",
        None,
        7,
        b"rc1",
    ],
)
def test_parse_ignores_foreign_names(text: object) -> None:
    assert gid.parse(text) is None


ODD = "rc1.0123456789abcdef-AZ' \"\\\0\n\u0661\u00df\u2028\U0001f600"
"""Easily confused characters. Using all of Unicode would cost hypothesis 2 s of setup per process."""


@given(st.one_of(st.text(ODD), st.binary(), st.integers(), st.text("rc1.0123456789abcdef-", max_size=100)))
def test_parse_never_raises(text: object) -> None:
    read = gid.parse(text)
    assert read is None or str(read) == text


@given(
    st.one_of(st.none(), st.integers(0, 3)),
    st.one_of(st.none(), st.integers(-5, 70)),
    st.one_of(st.none(), st.integers(-5, 70)),
    st.one_of(st.none(), st.text(ODD, max_size=140), st.binary(max_size=140)),
)
def test_parse_xa_never_raises(format_id: object, gtrid: object, bqual: object, joined: object) -> None:
    assert gid.parse_xa(format_id, gtrid, bqual, joined) is None


def test_parse_xa_ignores_foreign_xids() -> None:
    made = gid.make(CLUSTER, TXID, "ledger")
    joined = made.gtrid + made.branch
    assert gid.parse_xa(2, len(made.gtrid), len(made.branch), joined) is None
    assert gid.parse_xa(1, len(made.gtrid) + 1, len(made.branch) - 1, joined) is None
