"""A payload is converted to the payload class, or refused with the name of the invalid field."""

from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from typing import Any, Literal, NewType

import msgspec
import pydantic
import pytest

from raftcoord.errors import LocalProtocolError
from raftcoord.participants.payloads.typed import VoteNo, make_payload_reader


@dataclass
class Line:
    item: str
    count: int = 1


@dataclass
class Cart:
    customer: str
    lines: list[Line]
    discount: float | None = None
    currency: Literal["EUR", "USD"] = "EUR"
    notes: dict[str, bool] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if not self.lines:
            raise VoteNo("the cart is empty")


GOOD = {"customer": "alice", "lines": [{"item": "tea"}, {"item": "cup", "count": 2}]}
NOT_FINITE = "discount must be a number, not NaN or infinity; or discount must be null, not NaN or infinity"


def test_payload_is_converted_to_its_class() -> None:
    made = make_payload_reader(Cart)({**GOOD, "discount": 1, "notes": {"gift": True}})
    assert made == Cart("alice", [Line("tea"), Line("cup", 2)], 1, "EUR", {"gift": True})


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"custmer": "bob"}, "there is no field 'custmer'; did you mean 'customer'?"),
        ({"customer": 7}, "customer must be text, not an integer"),
        ({"lines": {}}, "lines must be a list, not an object"),
        ({"lines": [{"item": "tea"}, {"count": 2}]}, "the field 'lines[1].item' is missing"),
        ({"lines": [{"item": "tea", "count": True}]}, "lines[0].count must be an integer, not a boolean"),
        ({"lines": [7]}, "lines[0] must be an object with item, count, not an integer"),
        ({"discount": "10 %"}, "discount must be a number, not text; or discount must be null, not text"),
        ({"discount": float("nan")}, NOT_FINITE),
        ({"discount": float("-inf")}, NOT_FINITE),
        ({"currency": "GBP"}, "currency must be one of 'EUR', 'USD'"),
        ({"notes": {"gift": 1}}, "notes[...] must be true or false, not an integer"),
        ({"lines": []}, "the cart is empty"),
    ],
)
def test_no_vote_names_invalid_field(changes: dict[str, Any], words: str) -> None:
    with pytest.raises(VoteNo) as refused:
        make_payload_reader(Cart)({**GOOD, **changes})
    assert str(refused.value) == words


@dataclass
class Part:
    name: str
    parts: list[Part] = field(default_factory=list)


def test_recursive_types_are_supported() -> None:
    read = make_payload_reader(Part)
    assert read({"name": "cart", "parts": [{"name": "wheel"}]}) == Part("cart", [Part("wheel")])
    with pytest.raises(VoteNo, match=r"the field 'parts\[0\].name' is missing"):
        read({"name": "cart", "parts": [{}]})


@pytest.mark.parametrize("payload", [None, 7, "junk", b"\x00", [], [GOOD], {}, {"": {}}, {"customer": "alice"}])
def test_malformed_payload_votes_no(payload: Any) -> None:
    with pytest.raises(VoteNo):
        make_payload_reader(Cart)(payload)


@dataclass
class Impossible:
    when: complex


def test_unsupported_field_type_is_refused() -> None:
    with pytest.raises(
        LocalProtocolError,
        match=r"Impossible.when has the type <class 'complex'>, which is not supported in a payload;",
    ):
        make_payload_reader(Impossible)
    with pytest.raises(LocalProtocolError, match="decorate the class with @dataclass"):
        make_payload_reader(int)


class Size(Enum):
    LARGE = "L"


@dataclass
class Offer:
    price: Decimal
    until: datetime
    size: Size
    place: tuple[int, str]


OFFER = {"price": "1.50", "until": "2030-01-02T00:00:00+00:00", "size": "L", "place": [1, "a"]}


def test_new_type_is_read_as_its_base_type() -> None:
    read = make_payload_reader(make_dataclass("Charge", [("cents", NewType("Cents", int))]))
    assert read({"cents": 7}).cents == 7
    with pytest.raises(VoteNo, match="cents must be an integer"):
        read({"cents": "7"})


def test_new_type_counts_as_its_base_type_in_a_key_and_in_a_union() -> None:
    short = pydantic.create_model("Short", x=(int, ...))
    long = pydantic.create_model("Long", x=(int, ...), y=(int, ...))
    fields = [("counts", dict[NewType("Sku", str), int]), ("either", short | NewType("Named", long))]
    order = make_payload_reader(make_dataclass("Order", fields))({"counts": {"tea": 1}, "either": {"x": 1, "y": 2}})
    assert (order.counts, order.either) == ({"tea": 1}, long(x=1, y=2))


def test_decimal_datetime_enum_and_tuple_are_parsed() -> None:
    assert make_payload_reader(Offer)(OFFER) == Offer(
        Decimal("1.50"), datetime(2030, 1, 2, tzinfo=UTC), Size.LARGE, (1, "a")
    )


@pytest.mark.parametrize(
    ("name", "value"), [("price", 1.5), ("price", "NaN"), ("price", "1,5"), ("until", 7), ("size", "S"), ("place", [1])]
)
def test_invalid_encoded_value_is_refused(name: str, value: Any) -> None:
    with pytest.raises(VoteNo, match=f"^{name} must be "):
        make_payload_reader(Offer)({**OFFER, name: value})


# -- classes of others


class Model(pydantic.BaseModel):
    model_config = {"extra": "forbid"}
    seat: str
    count: int = 1


class Struct(msgspec.Struct, forbid_unknown_fields=True):
    seat: str
    count: int = 1


class LooseModel(pydantic.BaseModel):
    seat: str
    count: int = 1


class LooseStruct(msgspec.Struct):
    seat: str
    count: int = 1


@pytest.mark.parametrize("kind", [Model, Struct, LooseModel, LooseStruct])
@pytest.mark.parametrize(
    ("payload", "field"),
    [
        ({"seat": "A1", "sheet": 7}, "sheet"),
        ({"count": 2}, "seat"),
        ({"seat": "A1", "count": "many"}, "count"),
        (None, "bject|instance"),
    ],
)
def test_pydantic_and_msgspec_payloads_are_validated(kind: Any, payload: Any, field: str) -> None:
    read = make_payload_reader(kind)
    assert read({"seat": "A1"}) == kind(seat="A1", count=1)
    with pytest.raises(VoteNo, match=field):
        read(payload)


@pytest.mark.parametrize("payload", [None, {}, {"unknown": 1}])
def test_invalid_payload_has_its_own_code(payload: Any) -> None:
    for kind in (Line, pydantic.create_model("Model", name=(str, ...)), msgspec.defstruct("Struct", ["name"])):
        with pytest.raises(VoteNo) as refused:
            make_payload_reader(kind)(payload)
        assert refused.value.code == "invalid-payload"
