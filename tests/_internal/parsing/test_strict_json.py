"""JSON from users keeps its numbers and keys, or is refused."""

import json
import math
import random
import struct
import time
from decimal import Decimal
from pathlib import Path

import pytest

from raftcoord._internal.parsing.strict_json import InexactNumber, JsonRefused, parse_json, read_float
from raftcoord.api.http_service import Service
from raftcoord.api.payloads import validate_result
from raftcoord.errors import ConfigError, LocalProtocolError
from raftcoord.node.http.as_json import parse_json_object
from raftcoord.participants.http.service_under_test import ServiceUnderTest
from raftcoord_cli.terminal.transaction_files import TransactionReader, read_transaction

LONG = "1.123456789012345678"
PAYMENT = '{"branches": {"wallet": {"amount": %s}}}'


@pytest.mark.parametrize(
    "text",
    [
        "19.90",
        "1e2",
        "1E+2",
        "0.1",
        "-0.0",
        "0e-99999999999999999999999",
        "19.900000000000000000000000",  # a NUMERIC column with a large scale
        "0.30000000000000004",
        "1e-7",  # as JavaScript and Go print it
        "0.0000012345678901234567",
        "1e+21",
        "1.0E23",
        "5e-324",
        "1.7976931348623157e308",
    ],
)
def test_number_that_a_float_keeps_is_accepted(text: str) -> None:
    assert repr(parse_json(text)) == repr(float(text))


@pytest.mark.parametrize(
    ("text", "says"),
    [
        (LONG, "rounded to 1.1234567890123457"),
        ("0.10000000000000001", "rounded to 0.1;"),  # %.17g, or an exact amount
        ("9007199254740993.0", "rounded to 9007199254740992.0"),
        ("900719925474099.3", "rounded to 900719925474099.2"),
        ("1e-400", "rounded to 0.0"),
        ("3e-324", "rounded to 5e-324"),
        ("-1E400", "too large"),
        ("1e99999999999999999999999", "too large"),
        pytest.param("0." + "1" * 1_000_000, "rounded to 0.1111", id="million-digits"),
        ("NaN", "not a JSON number"),
        ("-Infinity", "not a JSON number"),
        ("9" * 21, "an integer of 21 digits"),
    ],
)
def test_number_that_would_change_is_refused(text: str, says: str) -> None:
    with pytest.raises(JsonRefused, match=says) as refused:
        parse_json(f"[{text}]")
    assert len(str(refused.value)) < 250


def test_number_is_accepted_exactly_if_its_decimal_value_arrives() -> None:
    rng = random.Random(1)
    for _ in range(5000):
        digits = str(rng.randrange(10 ** rng.randint(2, 20))).zfill(2)
        point = rng.randrange(1, len(digits))
        exponent = rng.choice(["", f"e{rng.randint(-340, 320)}"])
        text = f"{rng.choice(['', '-'])}{digits[:point]}.{digits[point:]}{exponent}"
        assert isinstance(read_float(text), float) == (Decimal(repr(float(text))) == Decimal(text)), text
        (number,) = struct.unpack("d", rng.randbytes(8))
        assert not math.isfinite(number) or parse_json(repr(number)) == number


def test_repeated_key_is_found_in_linear_time() -> None:
    text = "{" + ",".join(f'"k{number}": 1' for number in (*range(30_000), 29_999)) + "}"
    began = time.thread_time()
    with pytest.raises(JsonRefused, match="the key 'k29999' is given twice"):
        parse_json(text)
    assert time.thread_time() - began < 1


def test_files_refuse_a_long_decimal(tmp_path: Path) -> None:
    path = tmp_path / "pay.json"
    path.write_text("\n" + PAYMENT % LONG)
    with path.open("rb") as file, pytest.raises(ConfigError, match=f"pay.json: the number {LONG} would be rounded"):
        read_transaction(file)
    with path.open("rb") as file, pytest.raises(ConfigError, match=f"pay.json:2: the number {LONG} would be rounded"):
        TransactionReader(file, None).validate()


def test_http_port_refuses_a_long_decimal() -> None:
    assert parse_json_object((PAYMENT % "19.90").encode()) == {"branches": {"wallet": {"amount": 19.9}}}
    with pytest.raises(LocalProtocolError, match=f"^the number {LONG} would be rounded"):
        parse_json_object((PAYMENT % LONG).encode())


def test_payload_option_refuses_a_long_decimal() -> None:
    with pytest.raises(ConfigError, match=f"^--payload: the number {LONG} would be rounded"):
        ServiceUnderTest(Service("http://127.0.0.1:1", b"s" * 32), f"[{LONG}]")


def test_result_with_an_inexact_number_is_refused_without_quoting_it() -> None:
    result = json.loads(f'{{"total": [{LONG}]}}', parse_float=read_float)
    assert isinstance(result["total"][0], InexactNumber)
    with pytest.raises(LocalProtocolError, match="a number that a float would change; send it as text") as refused:
        validate_result(result, "a")
    assert LONG not in str(refused.value)


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("pay.xlsx", b"PK\x03\x04\x14\x00\xb5"),
        ("pay.ods", b"PK\x03\x04\x14\x00"),
        ("PAY.XLS", b"\xd0\xcf\x11\xe0"),
        ("pay.csv", b'\xef\xbb\xbf"order","amount"\r\n1,19.90\r\n'),
    ],
)
def test_spreadsheet_error_says_to_convert_it(tmp_path: Path, name: str, content: bytes) -> None:
    path = tmp_path / name
    path.write_bytes(content)
    with path.open("rb") as file, pytest.raises(ConfigError, match=r"spreadsheet.*convert it to JSON Lines"):
        read_transaction(file)
    with path.open("rb") as file, pytest.raises(ConfigError, match=r"spreadsheet.*convert it to JSON Lines"):
        TransactionReader(file, None).validate()


def test_json_is_read_under_a_spreadsheet_name(tmp_path: Path) -> None:
    path = tmp_path / "pay.csv"
    path.write_text(" " + PAYMENT % "19.90", encoding="utf-8-sig")
    with path.open("rb") as file:
        assert read_transaction(file) == (False, {"wallet": {"amount": 19.9}}, ())
    with path.open("rb") as file:
        TransactionReader(file, None).validate()
