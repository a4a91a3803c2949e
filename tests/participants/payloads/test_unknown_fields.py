"""An unknown field is refused at every level of a payload, even if its class ignores such fields."""

import dataclasses
import itertools
from collections.abc import Sequence
from decimal import Decimal
from typing import Annotated, Any, Literal

import msgspec
import pydantic
import pydantic_core
import pytest
import sqlmodel
from typing_extensions import TypedDict

from raftcoord.errors import LocalProtocolError
from raftcoord.participants.payloads.typed import VoteNo, make_payload_reader
from raftcoord.values.plain import to_plain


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


class LineWithConstructor(LineModel):
    def __init__(self, **fields: Any) -> None:
        super().__init__(**fields)


class LineSQLModel(sqlmodel.SQLModel):
    quantity: int = 1


class LineTable(sqlmodel.SQLModel, table=True):
    metadata = sqlmodel.MetaData()  # so that other tests do not create this table
    quantity: int = sqlmodel.Field(1, primary_key=True)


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
        *((make_model, line) for line in (LineWithConstructor, LineSQLModel, LineTable)),
        *((make_dataclass, line) for line in (LineWithConstructor, LineSQLModel, LineTable)),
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
    children: list[Category] = []
    label: Label | None = None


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


def fall_back_to_none(sent: Any, validate: Any) -> Any:
    try:
        return validate(sent)
    except pydantic.ValidationError:
        return None


@pytest.mark.parametrize("line", [LineModel, LineDataclass, LineDict, LineWithConstructor, LineSQLModel])
@pytest.mark.parametrize(
    "annotate",
    [
        pytest.param(lambda line: pydantic.OnErrorOmit[line], id="omit"),
        pytest.param(lambda line: Annotated[line, pydantic.WrapValidator(fall_back_to_none)], id="wrap"),
        pytest.param(lambda line: Annotated[line | dict, pydantic.Field(union_mode="left_to_right")], id="union"),
    ],
)
def test_schema_that_catches_errors_does_not_hide_an_unknown_field(annotate: Any, line: type) -> None:
    cart = make_model(list[annotate(line)])
    read = make_payload_reader(cart)
    with pytest.raises(VoteNo, match="note"):
        read({"lines": [{"quantity": 3, "note": "x"}]})
    sent = {"lines": [{"quantity": 3}, {"quantity": "many"}]}
    assert read(sent) == cart.model_validate(sent)


class NotedLine(LineModel):
    note: str = ""


@pytest.mark.parametrize("sent", [{}, {"quantity": 3}, {"quantity": "3"}, {"quantity": 3, "note": "x"}, {"note": 1}])
def test_union_gives_the_member_that_pydantic_chooses_or_a_no_vote(sent: dict[str, Any]) -> None:
    members = (LineModel, NotedLine, LineDataclass, LineDict, LineSQLModel, dict[str, Any], dict[str, int])
    for first, second in itertools.permutations(members, 2):
        cart = make_model(first | second)
        try:
            own = cart.model_validate({"lines": sent})
        except pydantic.ValidationError:
            own = None
        if own is not None and sent.keys() <= own.model_dump()["lines"].keys():
            assert make_payload_reader(cart)({"lines": sent}) == own
        else:
            with pytest.raises(VoteNo):
                make_payload_reader(cart)({"lines": sent})


@pytest.mark.parametrize("line", [LineModel, LineStruct])
def test_union_in_a_dataclass_does_not_skip_a_member_that_ignores_a_field(line: type) -> None:
    read = make_payload_reader(make_dataclass(line | dict[str, Any]))
    with pytest.raises(VoteNo, match="note"):
        read({"lines": {"quantity": 3, "note": "x"}})
    assert read({"lines": {"quantity": "many"}}).lines == {"quantity": "many"}


class NotedStruct(LineStruct):
    note: str = ""


@pytest.mark.parametrize(("plain", "noted"), [(LineModel, NotedLine), (LineStruct, NotedStruct)])
def test_union_in_a_dataclass_gives_the_class_that_has_every_field(plain: Any, noted: Any) -> None:
    read = make_payload_reader(make_dataclass(plain | dict[str, Any] | noted))
    assert type(read({"lines": {"quantity": 3}}).lines) is plain
    assert read({"lines": {"quantity": 3, "note": "x"}}).lines == noted(quantity=3, note="x")
    with pytest.raises(VoteNo, match="colour"):
        read({"lines": {"quantity": 3, "colour": "red"}})

    read = make_payload_reader(make_dataclass(list[plain] | list[noted]))
    assert read({"lines": [{"quantity": 3, "note": "x"}]}).lines == [noted(quantity=3, note="x")]


@pytest.mark.parametrize("make", [make_model, make_dataclass])
def test_rejected_member_of_a_union_does_not_cause_a_no_vote(make: Any) -> None:
    plain = dataclasses.make_dataclass("Plain", [("line", LineModel), ("kind", Literal["plain"])])
    noted = dataclasses.make_dataclass("Noted", [("line", NotedLine), ("kind", Literal["noted"])])
    read = make_payload_reader(make(plain | noted))
    assert read({"lines": {"line": {"note": "x"}, "kind": "noted"}}).lines.line.note == "x"


@pytest.mark.parametrize("base", [LineModel, LineSQLModel])
@pytest.mark.parametrize(
    "annotate", [lambda line: line, lambda line: line | int, lambda line: pydantic.OnErrorOmit[line]]
)
def test_validator_runs_once(annotate: Any, base: Any) -> None:
    seen = []

    class Line(base):
        @pydantic.field_validator("quantity")
        @classmethod
        def record(cls, quantity: int) -> int:
            seen.append(quantity)
            return quantity

    make_payload_reader(make_model(list[annotate(Line)]))({"lines": [{"quantity": 5}]})
    assert seen == [5]


def test_union_works_next_to_serializers_and_pydantics_own_wrap_validators() -> None:
    lines = Annotated[Sequence[LineModel], pydantic.WrapSerializer(lambda value, serialize: serialize(value))]
    cart = make_model(tuple[lines, pydantic.AnyUrl, pydantic.SerializeAsAny[LineModel]] | int)
    sent = {"lines": [[{"quantity": 5}], "https://shop.example/", {}]}
    assert make_payload_reader(cart)(sent) == cart.model_validate(sent)


@pytest.mark.parametrize("signal", [pydantic_core.PydanticOmit, pydantic_core.PydanticUseDefault])
def test_member_of_a_union_can_omit_its_value_or_use_the_default(signal: type[Exception]) -> None:
    def raise_signal(_: Any) -> None:
        raise signal

    line = Annotated[LineModel, pydantic.BeforeValidator(raise_signal)]
    cart = pydantic.create_model("Cart", lines=(list[line | int], []))
    assert make_payload_reader(cart)({"lines": [{}]}).lines == []


def test_reason_names_the_member_of_a_union() -> None:
    with pytest.raises(VoteNo, match=r"lines\.LineModel\.quantity: Input should be a valid integer"):
        make_payload_reader(make_model(LineModel | int))({"lines": {"quantity": "many"}})


def test_strict_model_in_a_union_parses_text_and_refuses_unknown_field() -> None:
    class Price(pydantic.BaseModel, strict=True):
        amount: Decimal

    read = make_payload_reader(make_model(Price | int))
    assert read({"lines": {"amount": "1.50"}}).lines == Price(amount=Decimal("1.50"))
    with pytest.raises(VoteNo, match="tax"):
        read({"lines": {"amount": "1.50", "tax": 1}})


@pytest.mark.parametrize("extra", ["ignore", "forbid"])
def test_unknown_key_next_to_an_alias_path_is_refused(extra: Any) -> None:
    class Box(pydantic.BaseModel, extra=extra, validate_by_name=True):
        width: int = pydantic.Field(validation_alias=pydantic.AliasPath("size", "width"))
        height: int = pydantic.Field(
            1, validation_alias=pydantic.AliasChoices("h", pydantic.AliasPath("size", "height"))
        )

    read = make_payload_reader(Box)
    for sent in ({"size": {"width": 2, "height": 3}}, {"width": 2, "h": 3}, {"width": 2, "height": 3}):
        assert read(sent) == Box(width=2, height=3)
    with pytest.raises(VoteNo, match=r"size\.depth"):
        read({"size": {"width": 2, "depth": 3}})


class Folder(pydantic.BaseModel):
    name: str = ""
    children: list[Folder] = []

    def __init__(self, **fields: Any) -> None:
        if "title" in fields:
            fields["name"] = fields.pop("title")
        super().__init__(**fields)


def test_constructor_can_consume_a_key_and_its_nested_classes_are_checked() -> None:
    read = make_payload_reader(Folder)
    assert read({"children": [{"title": "tea"}]}) == Folder(children=[Folder(name="tea")])
    with pytest.raises(VoteNo, match="titel"):
        read({"children": [{"titel": "tea"}]})


@pytest.mark.parametrize("line", [LineSQLModel, LineTable])
def test_sqlmodel_is_validated_as_the_payload_class(line: Any) -> None:
    read = make_payload_reader(line)
    made = read({"quantity": "5"})
    assert made.quantity == 5
    assert vars(made).keys() == vars(line(quantity=5)).keys()
    for sent in ({"qty": 5}, {"quantity": "many"}):
        with pytest.raises(VoteNo, match=next(iter(sent))):
            read(sent)


def test_model_that_overrides_model_validate_must_declare_its_extras() -> None:
    class Line(LineModel):
        @classmethod
        def model_validate(cls, sent: Any, **options: Any) -> Any:
            return super().model_validate(sent, **options)

    class StrictLine(Line, extra="forbid"):
        pass

    with pytest.raises(LocalProtocolError, match=r'Line overrides model_validate; .* extra="forbid"'):
        make_payload_reader(Line)
    assert make_payload_reader(StrictLine)({"quantity": 5}).quantity == 5


def test_client_sends_the_fields_of_a_subclass_only_if_the_model_declares_it() -> None:
    line = NotedLine(note="secret")
    assert to_plain(make_model(LineModel)(lines=line), "payload") == {"lines": {"quantity": 1}}
    sent = to_plain(make_model(pydantic.SerializeAsAny[LineModel])(lines=line), "payload")
    with pytest.raises(VoteNo, match="note"):
        make_payload_reader(make_model(LineModel))(sent)
