"""Orders are read exactly, or refused with the line and the reason."""

import codecs
from itertools import islice
from pathlib import Path

import pytest

from raftcoord.errors import ConfigError
from raftcoord.tools.drills.rig.orders import (
    CENTS_MAX,
    HOME_BANK,
    Order,
    OrderGenerator,
    format_cents,
    load,
    opening_balances_for,
    parse,
    parse_cents,
)
from raftcoord.types import validate_branch
from tests.support.paths import ROOT

HEADER = "order_id\taccount_from\tbank_to\taccount_to\tamount\tpurpose\n"
REAL_ORDERS_FILE = ROOT.parent / "shared/data/payment_orders.tsv"


def parse_lines(*lines: str) -> tuple[Order, ...]:
    return parse(HEADER + "".join(f"{line}\n" for line in lines), "orders.tsv")


def parse_error(*lines: str) -> str:
    with pytest.raises(ConfigError) as caught:
        parse_lines(*lines)
    return str(caught.value)


def test_line_parses_to_order_with_exact_cents() -> None:
    (order,) = parse_lines("29401\t1\tYZ\t87144583\t245.20\tHH")
    assert order == Order(29401, "1", validate_branch("bank-yz"), "87144583", 24520, "HH")


def test_final_newline_and_purpose_are_optional() -> None:
    (order,) = parse(HEADER + "1\t2\tAB\t3\t4.00\t", "orders.tsv")
    assert order.purpose == ""
    assert parse_lines("1\t2\tAB\t3\t4.00") == (order,)


def test_payloads_debit_home_bank_and_credit_payee() -> None:
    (order,) = parse_lines("1\t22\tAB\t33\t4.05\tLO")
    assert order.payloads() == {
        "bank-home": [{"op": "add", "key": "22", "amount": -405, "min": 0}],
        "bank-ab": [{"op": "add", "key": "33", "amount": 405}],
    }


@pytest.mark.parametrize(
    ("text", "cents"),
    [
        ("245.20", 24520),
        (".80", 80),
        ("33", 3300),
        ("33.5", 3350),
        ("0.01", 1),
        ("1128.70", 112870),
        ("1128,7", 112870),
        ("1,128.70", 112870),
        ("1.128,70", 112870),
        ("1\u00a0128", 112800),
        ("1,128,000", 112800000),
        ("10000000000", CENTS_MAX),
    ],
)
def test_amounts_are_exact(text: str, cents: int) -> None:
    assert parse_cents(text) == cents


@pytest.mark.parametrize(
    "text",
    [
        "",
        ".",
        "1.",
        "1.234",
        "-1.00",
        "+1",
        "1e3",
        "1,234",
        "1,000,00",
        "1.000,000.00",
        "12,34.00",
        " 1",
        "0.00",
        "nan",
        "٣.00",
        "10000000000.01",
    ],
)
def test_inexact_amount_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="amount"):
        parse_cents(text)


def test_cents_are_formatted_with_separators() -> None:
    assert [format_cents(cents) for cents in (0, 5, 212289936, -1234)] == ["0.00", "0.05", "2,122,899.36", "-12.34"]


@pytest.mark.parametrize(
    ("line", "what"),
    [
        ("1\t2\tAB\t3", "amount ''"),
        ("1\t2\tAB\t3\t4.00\tHH\tx", "7 columns"),
        ("x\t2\tAB\t3\t4.00\tHH", "order_id 'x'"),
        ("1\t\tAB\t3\t4.00\tHH", "account_from ''"),
        ("1\t2\tAB\t3a\t4.00\tHH", "account_to '3a'"),
        ("1\t2\tAB\t3\t4\t50", "purpose '50'"),
        ("1\t2\tABC\t3\t4.00\tHH", "bank_to 'ABC'"),
        ("1\t2\tAB\t3\t4.001\tHH", "amount '4.001'"),
        ("1\t2\tAB\t3\t4.00\tH", "purpose 'H'"),
    ],
)
def test_invalid_line_error_gives_number_and_reason(line: str, what: str) -> None:
    text = parse_error("9\t2\tAB\t3\t4.00\tHH", line)
    assert text.startswith("orders.tsv:3: ")
    assert what in text


def test_duplicate_order_id_is_rejected() -> None:
    assert "orders.tsv:3: order_id 1 is already in an earlier line" in parse_error(
        "1\t2\tAB\t3\t4.00\tHH", "1\t2\tAB\t3\t5.00\tHH"
    )


@pytest.mark.parametrize("text", ["", "order_id,account_from\n", "1\t2\tAB\t3\t4.00\tHH\n"])
def test_file_without_header_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match=r"orders.tsv:1: the header must have the column names"):
        parse(text, "orders.tsv")


def test_line_numbers_include_title_lines() -> None:
    with pytest.raises(ConfigError, match=r"^orders:4: amount '1,234' may have three decimals"):
        parse(f"Orders\n\n{HEADER}1\t2\tAB\t3\t1,234\n", "orders")
    with pytest.raises(ConfigError, match=r"^orders:2: .* it lacks amount"):
        parse("Orders\n" + HEADER.replace("amount", "sum"), "orders")


def test_file_without_orders_is_rejected() -> None:
    with pytest.raises(ConfigError, match="no order"):
        parse(HEADER, "orders.tsv")


@pytest.mark.parametrize(
    "raw",
    [
        pytest.param(codecs.BOM_UTF8 + HEADER.encode() + b"1\t2\tAB\t3\t4.00\tHH", id="a byte-order mark"),
        pytest.param((HEADER + "1\t2\tAB\t3\t4.00\tHH\n").replace("\n", "\r\n").encode(), id="lines of Windows"),
        pytest.param(
            HEADER.upper().encode() + b'\n"1"\t2\t"AB"\t3\t4.00 \tHH\n\t\t\t\t\t\n\n', id="quotes and empty lines"
        ),
        pytest.param(
            b"note\tpurpose\tamount\taccount_to\tbank_to\taccount_from\torder_id\nx\tHH\t4.00\t3\tAB\t2\t1\n",
            id="other columns",
        ),
        pytest.param(HEADER.replace("\t", ",").encode() + b'1, 2, ab, 3, "4,00", hh,,', id="commas"),
        pytest.param(b"sep=;\r" + HEADER.replace("\t", ";").encode() + b"1;2;AB;3;4,0;HH\r", id="semicolons"),
        pytest.param(
            b'Orders of "May, 1999\n\n' + HEADER.replace("_", " ").title().encode() + b"1\t2\tAB\t3\t4\tHH",
            id="a title and capitalised names",
        ),
    ],
)
def test_common_spreadsheet_exports_are_accepted(raw: bytes, tmp_path: Path) -> None:
    path = tmp_path / "orders.tsv"
    path.write_bytes(raw)
    assert load(path) == parse_lines("1\t2\tAB\t3\t4.00\tHH")


def test_unreadable_file_raises_config_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="No such file"):
        load(tmp_path / "none.tsv")
    (tmp_path / "latin.tsv").write_bytes(b"\xff")
    with pytest.raises(ConfigError, match="not UTF-8"):
        load(tmp_path / "latin.tsv")


@pytest.mark.skipif(not REAL_ORDERS_FILE.exists(), reason="the real payment orders are not beside the project")
def test_real_order_file_matches_published_totals() -> None:
    orders = load(REAL_ORDERS_FILE)
    assert len(orders) == 6471
    assert sum(order.cents for order in orders) == 212_289_936
    opening = opening_balances_for(orders)
    assert len(opening) == 14
    assert len(opening[HOME_BANK]) == 3758
    assert sum(len(accounts) for accounts in opening.values()) == 3758 + 6446


def test_opening_balances_cover_all_orders() -> None:
    orders = parse_lines("1\t2\tAB\t3\t4.00\tHH", "2\t2\tCD\t3\t5.00\tHH")
    assert opening_balances_for(orders, spare_cents=7) == {
        "bank-home": {"2": 907},
        "bank-ab": {"3": 0},
        "bank-cd": {"3": 0},
    }


def test_generated_orders_are_deterministic() -> None:
    first, again, other = (tuple(islice(OrderGenerator(seed).orders(), 50)) for seed in (1, 1, 2))
    assert first == again
    assert first != other


def test_generated_orders_use_existing_accounts() -> None:
    source = OrderGenerator(3, banks=2, accounts=20, empty_every=10)
    opening = source.opening_balances(cents=500)
    for order in islice(source.orders(), 200):
        assert order.account_from in opening[HOME_BANK]
        assert order.account_to in opening[order.bank_to]
    assert [account for account, cents in opening[HOME_BANK].items() if cents == 0] == ["10", "20"]


@pytest.mark.parametrize("banks", [0, 27])
def test_generated_orders_need_1_to_26_banks(banks: int) -> None:
    with pytest.raises(ConfigError):
        OrderGenerator(1, banks=banks)
    assert len(OrderGenerator(1, banks=26).opening_balances()) == 27
