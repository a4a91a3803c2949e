"""Only a payload class without any code of the user may be validated before the previous request has committed."""

from dataclasses import dataclass, field
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, Literal
from uuid import UUID, uuid4

import pydantic
import pytest

from raftcoord.participants.payloads.passive import is_passive


class Colour(Enum):
    RED = "red"


class LookedUp(Enum):
    RED = "red"

    @classmethod
    def _missing_(cls, value: object) -> None: ...


@dataclass(frozen=True, slots=True)
class Line:
    price: Decimal
    colour: Colour | None = None


@dataclass
class Cart:
    kind: Literal["a", "b"]
    lines: list[Line] = field(default_factory=list)
    gifts: tuple[Cart, ...] = ()

    def total(self) -> Decimal:
        return sum((line.price for line in self.lines), Decimal())


class Model(pydantic.BaseModel):
    quantity: int = pydantic.Field(gt=0)
    colour: Colour = Colour.RED
    parts: list[Model] = []


@dataclass
class Checked:
    def __post_init__(self) -> None: ...


@dataclass
class Inherits(Checked): ...


@dataclass
class Contains:
    inner: dict[str, list[Checked | None]]


@dataclass
class Generated:
    reference: UUID = field(default_factory=uuid4)


@dataclass
class OwnInit:
    number: int

    def __init__(self, number: int) -> None: ...


@dataclass
class WithSetter:
    number: int = property(lambda self: 1, lambda self, value: None)


@pydantic.dataclasses.dataclass
class PydanticDataclass:
    number: Annotated[int, pydantic.AfterValidator(abs)]


class Validated(pydantic.BaseModel):
    number: Annotated[int, pydantic.AfterValidator(abs)]


class GeneratedModel(pydantic.BaseModel):
    reference: UUID = pydantic.Field(default_factory=uuid4)


class PostInit(pydantic.BaseModel):
    def model_post_init(self, context: Any) -> None: ...


class NestedHook(pydantic.BaseModel):
    colour: LookedUp


class OwnValidate(pydantic.BaseModel, extra="forbid"):
    @classmethod
    def model_validate(cls, *arguments: Any, **options: Any) -> Any: ...


@dataclass
class Unresolvable:
    value: Undefined  # noqa: F821


@dataclass
class WithUnreadField:
    cached: Unresolvable | None = field(init=False, default=None)


@pytest.mark.parametrize("kind", [Line, Cart, Model, WithUnreadField])
def test_class_of_plain_fields_is_passive(kind: type) -> None:
    assert is_passive(kind)


@pytest.mark.parametrize(
    "kind",
    [
        *(Checked, Inherits, Contains, Generated, OwnInit, WithSetter),
        *(PydanticDataclass, Validated, GeneratedModel, PostInit, NestedHook, OwnValidate),
    ],
)
def test_class_that_runs_code_is_not_passive(kind: type) -> None:
    assert not is_passive(kind)
