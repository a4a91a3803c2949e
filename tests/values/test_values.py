"""Stored values keep their fields and types, or the loss is logged."""

import pickle
import sys
from collections import Counter, OrderedDict, defaultdict, namedtuple
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import IntEnum
from pathlib import Path
from time import gmtime
from typing import Any
from uuid import uuid4
from zoneinfo import ZoneInfo

import msgpack
import pydantic
import pytest
from django.utils.datastructures import MultiValueDict
from django.utils.safestring import SafeString

from raftcoord.api.payloads import validate_payload
from raftcoord.errors import LocalProtocolError
from raftcoord.outbox.messages import PendingMessage
from raftcoord.participants.payloads.stored import StoredBranch
from raftcoord.steps.functions import values
from raftcoord.values.subclasses import AttributeDict
from raftcoord.values.typed import DoesNotFit
from tests.values.stored_values import Payment, Payout, Response, payout

BERLIN = ZoneInfo("Europe/Berlin")


class Order(pydantic.BaseModel):
    cents: int


class Bunch(dict[str, Any]):
    def __init__(self, **items: Any) -> None:
        super().__init__(items)
        self.__dict__ = self


class Money(int):
    currency: str


class Price(Decimal):
    pass


@dataclass
class Page(list[int]):
    cursor: str

    def __post_init__(self) -> None:
        self.append(1)


class Summer(tzinfo):
    def utcoffset(self, moment: datetime | None) -> timedelta | None:
        return timedelta(hours=2) if moment else None

    def dst(self, moment: datetime | None) -> None:
        return None

    def tzname(self, moment: datetime | None) -> str:
        return "summer"


def money(cents: int, currency: str) -> Money:
    made = Money(cents)
    made.currency = currency
    return made


def dump(value: object) -> str:
    return values.dump(value, "the value", 1 << 16)


def described(value: Any) -> object:
    items = list(value) if isinstance(value, list) else None
    return type(value), value, items, repr(value), getattr(value, "__dict__", None)


@pytest.mark.parametrize(
    "value",
    [
        payout("JPY"),
        Order(cents=1),
        pydantic.RootModel([1]),
        Payment(id="ch_1", card=Payment(brand="visa")),
        Bunch(id=1),
        money(1 << 70, "JPY"),
        Price("9.50"),
        Page("next"),
        SafeString("<b>"),
        MultiValueDict({"item": [1, 2]}),
        OrderedDict(b=1, a=2),
        defaultdict(list, a=[1]),
        Counter("aab"),
        bytearray(b"a"),
        time(2, 30, tzinfo=BERLIN, fold=1),
        datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN, fold=1),
        datetime(2026, 1, 1, tzinfo=UTC),
    ],
    ids=lambda value: type(value).__name__,
)
def test_value_keeps_its_type_and_fields(value: object, caplog: pytest.LogCaptureFixture) -> None:
    second_phase = StoredBranch.from_payload(None).with_result(value, None).decode_return_value()
    for copy in (values.load(dump(value)), values.copy_value(value, dump(value)), second_phase):
        assert described(copy) == described(value)
    assert not caplog.records


@pytest.mark.parametrize(
    "value",
    [
        namedtuple("Local", "id")(1),  # type: ignore[arg-type]
        list(IntEnum("Local", "A"))[-1],  # type: ignore[call-overload]
        defaultdict(lambda: 5, a=1),
        gmtime(0),
        datetime(2026, 7, 1, tzinfo=Summer()),
        datetime(2026, 7, 1, tzinfo=timezone(timedelta(hours=2), "CEST")),
        Response(id="ch_1"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_unstorable_type_is_logged_once_and_preserved_by_copy_value(
    value: object, caplog: pytest.LogCaptureFixture
) -> None:
    assert values.load(dump(value)) == value
    assert described(values.copy_value([value], dump([value]))[0]) == described(value)
    assert [type(value).__name__ in each for each in caplog.messages] == [True]


def test_sdk_object_is_stored_without_api_key() -> None:
    response: Any = Response(refunds=[Response(id="re_1")])
    stored = dump(response)
    values.copy_value(response, stored).refunds.clear()
    assert values.load(stored).refunds[0].id == response.refunds[0].id == "re_1"
    assert b"sk_secret" not in bytes.fromhex(stored)


def test_dict_of_a_missing_class_does_not_fit() -> None:
    with pytest.raises(DoesNotFit, match="Missing does not exist"):
        values.load(dump(Payment(id=1)).replace(b"Payment".hex(), b"Missing".hex()))


@pytest.mark.parametrize("statement", ["from {}.models import Hold", "from {} import Hold", "import {}", ""])
def test_class_is_imported_only_if_declared(statement: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    package = tmp_path / f"p{uuid4().hex[:6]}"
    package.mkdir()
    (package / "__init__.py").write_text(f"lazy from {package.name}.models import Hold")
    (package / "models.py").write_text("class Hold(str): pass")
    monkeypatch.syspath_prepend(tmp_path)
    stored = msgpack.packb(["subclass", [f"{package.name}.models:Hold", "a", {}, False]]).hex()
    if statement:
        exec(f"lazy {statement.format(package.name)}", {})
        assert type(values.load(stored)).__name__ == "Hold"
    else:
        with pytest.raises(DoesNotFit):
            values.load(stored)
        assert package.name not in sys.modules


def test_typed_payload_keeps_its_extra_fields() -> None:
    stored = StoredBranch.from_payload({"cents": 950}).with_typed_payload(payout("JPY"), lambda _: payout("JPY"))
    assert stored.payload(Payout, Payout.model_validate) == payout("JPY")


@pytest.mark.parametrize(
    ("one", "other", "basic"),
    [
        (
            payout("JPY"),
            payout("EUR"),
            ["instance", f"{Payout.__module__}:Payout", {"cents": 950}, {}, ["cents", "currency"]],
        ),
        (money(5, "JPY"), money(5, "EUR"), 5),
        (MultiValueDict({"a": [1, 3]}), MultiValueDict({"a": [2, 3]}), ["dict", ["a", 3]]),
        (time(9, tzinfo=BERLIN), time(9, tzinfo=ZoneInfo("Asia/Tokyo")), ["time", "09:00:00"]),
    ],
)
def test_fingerprints_include_full_and_basic_hash(one: object, other: object, basic: object) -> None:
    new, old = values.fingerprints(one)
    assert new not in values.fingerprints(other)
    assert old == values._digest(msgpack.packb(basic))


def test_fingerprint_is_unchanged_if_only_a_type_was_lost() -> None:
    for value in (OrderedDict(a=b"1"), defaultdict(bytes, a=b"1"), Bunch(a=b"1"), Response(a=bytearray(b"1"))):
        assert values.fingerprints(value) == (values._digest(msgpack.packb(["dict", ["a", b"1"]])),)


@pytest.mark.parametrize(("width", "depth"), [(2, 26), (8192, 2)])
def test_encoding_rejects_oversized_nested_value(width: int, depth: int) -> None:
    value: Any = 0
    for _ in range(depth):
        value = [value] * width
    for encode in (
        dump,
        values.fingerprints,
        lambda each: StoredBranch.from_payload(None).with_typed_payload(each, str),
    ):
        with pytest.raises(LocalProtocolError, match="use an id instead"):
            encode(value)


def test_class_names_count_towards_the_limit() -> None:
    assert values.load(dump(["a"] * 5000)) == ["a"] * 5000
    with pytest.raises(LocalProtocolError, match="at most 65536"):
        dump([SafeString("a")] * 5000)
    with pytest.raises(LocalProtocolError, match="at most 65536"):
        dump([money(1, "JPY")] * 2000)


@pytest.mark.parametrize("snapshot", [["instance", "threading:Thread", {}], ["enum", "builtins:list", ""], ["new", 1]])
def test_stored_value_cannot_create_arbitrary_objects(snapshot: object) -> None:
    with pytest.raises(DoesNotFit):
        values.load(msgpack.packb(snapshot).hex())


def test_payloads_and_messages_with_too_many_items_are_rejected() -> None:
    huge = [[[[0] * 1000] * 1000] * 1000] * 1000
    for payload in (huge, [Decimal(1), huge]):
        with pytest.raises(LocalProtocolError, match=r"more than \d+ items"):
            validate_payload(payload)
    with pytest.raises(LocalProtocolError, match="more than 1048576 items"):
        PendingMessage("orders", "alice", huge)


def test_dict_with_attribute_access_keeps_its_stored_form(caplog: pytest.LogCaptureFixture) -> None:
    again = values.dump(AttributeDict(id=7), "it", 1000)
    assert b"raftcoord.api.subclasses:AttributeDict" in bytes.fromhex(again)  # as release 0.5.0 stores it
    assert values.load(again).id == 7
    assert not caplog.records


def test_dict_with_attribute_access_is_unpickled_under_its_former_name() -> None:
    assert pickle.loads(b"craftcoord.api.subclasses\nAttributeDict\n.") is AttributeDict
