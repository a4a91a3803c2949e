"""Conversion and size limits of payloads and saga results."""

import cProfile
import pstats
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

import msgspec
import pydantic
import pytest

from raftcoord import limits
from raftcoord.api.payloads import build_step_payload, compute_digest, validate_payloads, validate_result
from raftcoord.core.protocols.results import LOCK, RESULT
from raftcoord.errors import LocalProtocolError


def test_result_item_limit_is_enforced() -> None:
    """The node disconnects a participant that exceeds the frame's item limit."""
    longest = [0] * (limits.PAYLOAD_ITEMS_MAX - 1)
    assert validate_result(longest, "a") is longest
    with pytest.raises(LocalProtocolError, match="the result of 'a' has more than 65000 items"):
        validate_result([*longest, 0], "a")


@pytest.mark.parametrize(("spare", "fits"), [(0, True), (-1, False)])
def test_payload_size_limit_includes_inserted_results(spare: int, fits: bool) -> None:
    results: dict[str, Any] = {"a": "x" * 60_000}
    envelope = 3 + 3 + 17 * 3  # of the list, the text and the results
    text = "x" * (limits.PAYLOAD_BYTES_MAX - 17 * 60_000 - envelope - spare)
    payload = [text, *[{"$result": "a"}] * 17]
    if fits:
        assert build_step_payload("b", payload, results) == [text, *[results["a"]] * 17]
    else:
        with pytest.raises(LocalProtocolError, match=f"payloads have {limits.PAYLOAD_BYTES_MAX + 1} bytes"):
            build_step_payload("b", payload, results)


class Name(str):
    """A str subclass, like those in numpy and template engines."""


@pytest.mark.parametrize("value", [Name("alice"), bytearray(b"x"), memoryview(b"x")])
def test_str_and_bytes_variants_are_sent_unchanged(value: Any) -> None:
    assert validate_payloads({"a": {Name("key"): value}}) == {"a": {"key": value}}


class Size(Enum):
    LARGE = "L"


@dataclass
class Parcel:
    size: Size
    more: Any = None
    label: str = field(init=False, default="computed")


class Charge(pydantic.BaseModel):
    amount: Decimal = pydantic.Field(alias="sum")
    proof: bytes
    due: timedelta
    shares: dict[int, UUID]


class Ticket(msgspec.Struct, rename="camel"):
    valid_until: date
    proof: bytes


class Note(pydantic.BaseModel):
    content: Any


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


ID = UUID(int=7)


@pytest.mark.parametrize(
    ("value", "sent"),
    [
        (Decimal("1.50"), "1.50"),
        ({ID: (datetime(2030, 1, 2, tzinfo=UTC),)}, {str(ID): ["2030-01-02T00:00:00+00:00"]}),
        (frozendict(price=Decimal(2)), {"price": "2"}),
        (Note(content=frozendict(at=datetime(2030, 1, 2, tzinfo=UTC))), {"content": {"at": "2030-01-02T00:00:00Z"}}),
        (Parcel(Size.LARGE, [Decimal(2)]), {"size": "L", "more": ["2"]}),
        (
            Charge(sum=Decimal("0.10"), proof=b"\xff", due=timedelta(1), shares={1: ID}),
            {"sum": "0.10", "proof": b"\xff", "due": "P1D", "shares": {"1": str(ID)}},
        ),
        (Ticket(date(2030, 1, 2), b"\xff"), {"validUntil": "2030-01-02", "proof": b"\xff"}),
    ],
)
def test_application_types_become_plain_values(value: Any, sent: Any) -> None:
    assert validate_payloads({"a": value}) == {"a": sent}
    assert validate_result(value, "a") == sent


def test_cyclic_instance_is_rejected() -> None:
    parcel = Parcel(Size.LARGE)
    parcel.more = [parcel, parcel]
    with pytest.raises(LocalProtocolError, match="nested deeper"):
        validate_payloads({"a": parcel})


@pytest.mark.parametrize(
    ("value", "fix"),
    [
        (timedelta(1), r"value\.total_seconds\(\)"),
        ({1, 2}, r"sorted\(value\)"),
        (Login(password=pydantic.SecretStr("tea")), "contains a value of type SecretStr"),
        (object(), "A payload can contain"),
    ],
)
def test_unsupported_value_error_suggests_fix(value: Any, fix: str) -> None:
    with pytest.raises(LocalProtocolError, match=fix):
        validate_payloads({"a": [value]})


_MEGABYTE = "x" * 1_000_000


@pytest.mark.parametrize(
    "payloads",
    [
        {"a": _MEGABYTE * 20},
        {"a": "é" * 5_000_000},
        {"a": [_MEGABYTE] * 20},
        {"a": [{_MEGABYTE: 0}] * 20},
        {"a": [_MEGABYTE.encode()] * 20},
        {"a": [memoryview(_MEGABYTE.encode()).cast("Q")] * 8},
        {"a": [Decimal(1), *[_MEGABYTE] * 20]},
        {"a": [0.5] * 1_000_000},
        {f"p{number}": _MEGABYTE for number in range(20)},
        {f"p{number}": [0.5] * 60_000 for number in range(20)},
    ],
)
def test_oversized_value_is_refused_before_it_is_copied(payloads: dict[str, Any]) -> None:
    """A thread's packer never shrinks its buffer."""
    tracemalloc.start()
    try:
        with ThreadPoolExecutor(1) as thread:  # a new thread has a new packer
            assert isinstance(thread.submit(validate_payloads, payloads).exception(), LocalProtocolError)
            assert isinstance(thread.submit(validate_result, payloads, "a").exception(), LocalProtocolError)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 4 << 20


@pytest.mark.parametrize("marker", [RESULT, LOCK])
def test_payload_without_references_is_not_copied(marker: str) -> None:
    payload = {"lines": [{"item": "tea"}]}
    assert validate_payloads({"a": payload}, marker)["a"] is payload


def test_digest_calls_no_function_for_a_scalar() -> None:
    lines = [dict.fromkeys("abcdefghij", 1) for _ in range(100)]
    with cProfile.Profile() as profile:
        compute_digest({"a": lines})
    profiled = pstats.Stats(profile).stats.items()  # type: ignore[attr-defined]
    assert sum(counts[1] for (file, _, _), counts in profiled if file != "~") < 2 * len(lines)


def test_converted_payload_is_counted_once() -> None:
    assert validate_payloads({"a": [_MEGABYTE, Decimal(1)]}) == {"a": [_MEGABYTE, "1"]}
