"""An unknown field is refused at every level of a payload, even if its class ignores such fields."""

import dataclasses
from typing import Annotated, Any, Literal

import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

from raftcoord.errors import LocalProtocolError
from raftcoord.participants.typed import VoteNo, make_payload_reader


class LineModel(pydantic.BaseModel):
    quantity: int = 1


class LineStruct(msgspec.Struct):
    quantity: int = 1


@dataclasses.dataclass
class LineDataclass:
    quantity: int = 1


@pydantic.dataclasses.dataclass
class LinePydanticDataclass:
    quantity: int = 1


class LineDict(TypedDict, total=False):
    quantity: int


def make_model(annotation: Any) -> type:
    return pydantic.create_model("Cart", lines=(annotation, ...))


def make_struct(annotation: Any) -> type:
    return msgspec.defstruct("Cart", [("lines", annotation)])


def make_dataclass(annotation: Any) -> type:
    return dataclasses.make_dataclass("Cart", [("lines", annotation)])


CONTAINERS: dict[str, tuple[Any, Any]] = {
    "field": (lambda line: line, lambda sent: sent),
    "list": (lambda line: list[line], lambda sent: [{}, sent]),
    "tuple": (lambda line: tuple[int, line], lambda sent: [1, sent]),
    "dict": (lambda line: dict[str, line], lambda sent: {"a": sent}),
    "optional": (lambda line: line | None, lambda sent: sent),
    "union": (lambda line: int | list[line], lambda sent: [sent]),
}


@pytest.mark.parametrize("container", CONTAINERS)
@pytest.mark.parametrize(
    ("make_cart", "line"),
    [
        *((make_model, line) for line in (LineModel, LineDataclass, LinePydanticDataclass, LineDict)),
        *((make_struct, line) for line in (LineStruct, LineDataclass, LineDict)),
        *((make_dataclass, line) for line in (LineModel, LineStruct, LinePydanticDataclass)),
    ],
)
def test_nested_class_refuses_unknown_field(make_cart: Any, line: type, container: str) -> None:
    annotate, wrap = CONTAINERS[container]
    read = make_payload_reader(make_cart(annotate(line)))
    assert "5" in repr(read({"lines": wrap({"quantity": 5})}))
    with pytest.raises(VoteNo, match="qty"):
        read({"lines": wrap({"qty": 5})})


def test_users_class_still_ignores_unknown_fields_elsewhere() -> None:
    make_payload_reader(make_model(LineModel))
    assert LineModel.model_validate({"qty": 5}) == LineModel()


def test_model_that_allows_extras_keeps_them_and_checks_its_lines() -> None:
    class Cart(pydantic.BaseModel, extra="allow"):
        line: LineModel

    read = make_payload_reader(make_model(Cart))
    assert read({"lines": {"line": {}, "note": "gift"}}).lines.note == "gift"
    with pytest.raises(VoteNo, match=r"lines\.line\.qty"):
        read({"lines": {"line": {"qty": 5}}})


def test_validator_can_consume_a_key() -> None:
    class Line(LineModel):
        @pydantic.model_validator(mode="before")
        @classmethod
        def accept_abbreviation(cls, sent: dict[str, Any]) -> dict[str, Any]:
            return {"quantity" if key == "qty" else key: each for key, each in sent.items()}

    assert make_payload_reader(make_model(Line))({"lines": {"qty": 5}}).lines.quantity == 5


def test_aliases_and_fields_named_like_parts_of_a_schema_work() -> None:
    class Line(pydantic.BaseModel, str_strip_whitespace=True):
        type: str = pydantic.Field(alias="kind")
        default: LineModel = LineModel()
        metadata: dict[str, str] = {"type": "model-fields"}

    read = make_payload_reader(Line)
    assert read({"kind": " tea "}) == Line(kind="tea")
    for sent in ({"type": "tea"}, {"default": {"qty": 5}}):
        with pytest.raises(VoteNo, match="Extra inputs"):
            read({"kind": "tea", **sent})


class Category(pydantic.BaseModel):
    children: list["Category"] = []
    label: "Label | None" = None


class Label(pydantic.BaseModel):
    text: str = ""


def test_recursive_model_with_a_forward_reference_is_checked() -> None:
    read = make_payload_reader(Category)
    assert read({"children": [{"label": {"text": "tea"}}]}).children[0].label == Label(text="tea")
    with pytest.raises(VoteNo, match=r"children\.0\.label\.txt"):
        read({"children": [{"label": {"txt": "tea"}}]})


def test_members_of_tagged_unions_have_their_own_fields() -> None:
    card = pydantic.create_model("Card", kind=(Literal["card"], ...), cvc=(int, 0))
    cash = pydantic.create_model("Cash", kind=(Literal["cash"], ...))
    card_struct = msgspec.defstruct("Card", [("cvc", int, 0)], tag="card", tag_field="kind")
    cash_struct = msgspec.defstruct("Cash", [], tag="cash", tag_field="kind")
    tagged = Annotated[card | cash, pydantic.Field(discriminator="kind")]
    for kind in (make_model(tagged), make_struct(card_struct | cash_struct)):
        read = make_payload_reader(kind)
        assert read({"lines": {"kind": "card", "cvc": 5}}).lines.cvc == 5
        with pytest.raises(VoteNo, match="cvc"):
            read({"lines": {"kind": "cash", "cvc": 5}})


def test_struct_as_array_refuses_further_items() -> None:
    read = make_payload_reader(msgspec.defstruct("Line", [("quantity", int)], array_like=True))
    assert read([5]).quantity == 5
    with pytest.raises(VoteNo, match="more items"):
        read([5, 6])


def test_model_with_its_own_constructor_must_declare_its_extras() -> None:
    class Line(LineModel):
        def __init__(self, **fields: Any) -> None:
            super().__init__(**fields)

    class StrictLine(Line, extra="forbid"):
        pass

    with pytest.raises(LocalProtocolError, match=r'Line defines __init__; .* extra="forbid"'):
        make_payload_reader(make_model(Line))
    assert make_payload_reader(make_model(StrictLine))({"lines": {"quantity": 5}}).lines.quantity == 5
