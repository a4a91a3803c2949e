"""Draws two versions of the classes of a payload, a result or a job's argument, and writes their source."""

import random
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

LIBRARIES: Final = {
    "dataclass": "@dataclass(kw_only=True)\nclass {}:",
    "slots": "@dataclass(kw_only=True, slots=True)\nclass {}:",
    "pydantic": 'class {}(pydantic.BaseModel, extra="forbid"):',
    "msgspec": "class {}(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):",
    "lenient pydantic": "class {}(pydantic.BaseModel):",
    "lenient msgspec": "class {}(msgspec.Struct, kw_only=True):",
}
SUBJECTS: Final = ("payload", "payload", "payload", "result", "job")
NESTINGS: Final = {
    "none": "",
    "field": "Part",
    "list": "list[Part]",
    "dict": "dict[str, Part]",
    "optional": "Part | None",
}
EDITS: Final = ("add", "add", "add required", "rename", "change default", "add private", "move")
"""A rollback reverses an edit, so each "add" is a removal too."""

_HEAD: Final = """
import enum
from dataclasses import dataclass
from decimal import Decimal
import msgspec, pydantic
"""
_SPEED: Final = 'class Speed(enum.Enum):\n    SLOW = "slow"\n    FAST = "fast"'


class Kind(NamedTuple):
    """A field's type, its possible defaults as source, and the values that a caller can send."""

    annotation: str
    defaults: tuple[str, ...]
    values: tuple[Any, ...]


KINDS: Final = (
    Kind("int", ("0", "30"), (0, 987_654)),
    Kind("str", ('""', '"EUR"'), ("", "secret")),
    Kind("bool", ("False", "True"), (False, True)),
    Kind("int | None", ("None", "5"), (None, 987_654)),
    Kind("Decimal", ('Decimal("0")', 'Decimal("1.50")'), ("0", "987654.10")),
    Kind("Speed", ("Speed.SLOW", "Speed.FAST"), ("slow", "fast")),
)


@dataclass(frozen=True)
class Field:
    name: str
    kind: Kind
    default: str = ""


@dataclass(frozen=True)
class Version:
    """The class ``Part`` has ``fields``. It is the payload or result itself, or is nested in the class ``Whole``."""

    library: str
    nesting: str
    fields: tuple[Field, ...]
    has_private: bool = False
    has_strict_outer: bool = False

    @property
    def root(self) -> str:
        return "Part" if self.nesting == "none" else "Whole"

    @property
    def outer_library(self) -> str:
        return self.library.removeprefix("lenient ") if self.has_strict_outer else self.library

    def write_source(self) -> str:
        lines = [_HEAD]
        if any(each.kind.annotation == "Speed" for each in self.fields):
            lines.append(_SPEED)
        lines += [LIBRARIES[self.library].format("Part"), "    cents: int"]
        for each in self.fields:
            lines.append(f"    {each.name}: {each.kind.annotation}" + (f" = {each.default}" if each.default else ""))
        if self.has_private:
            lines += ["    _double: int = 0", "    def model_post_init(self, _): self._double = 2 * self.cents"]
        if self.nesting != "none":
            # A namesake of the changed field is always sent.
            lines += [
                LIBRARIES[self.outer_library].format("Whole"),
                f"    part: {NESTINGS[self.nesting]}",
                "    tip: int",
            ]
        return "\n".join(lines)

    def draw_values(self, rng: random.Random) -> dict[str, Any]:
        """Return what a caller of this version sends for ``Part``."""
        sent = [each for each in self.fields if not each.default or rng.random() < 0.5]
        return {"cents": 300} | {each.name: rng.choice(each.kind.values) for each in sent}

    def wrap(self, part: dict[str, Any]) -> dict[str, Any]:
        if self.nesting == "none":
            return part
        return {"part": {"list": [part], "dict": {"a": part}}.get(self.nesting, part), "tip": 1}

    def unwrap(self, value: Any) -> Any:
        if self.nesting in ("none", "field", "optional"):
            return value if self.nesting == "none" else value.part
        return value.part[0 if self.nesting == "list" else "a"]


class Change(NamedTuple):
    edit: str
    subject: str
    old: Version
    new: Version


def generate(rng: random.Random) -> Change:
    edit = rng.choice(EDITS)
    library = "pydantic" if edit == "add private" else rng.choice(list(LIBRARIES))
    kind = rng.choice(KINDS)
    field = Field("tip", kind, rng.choice(kind.defaults))
    other = Field("note", KINDS[1], '""')
    old = Version(library, rng.choice(list(NESTINGS)), (other,) if edit.startswith("add") else (other, field))
    old = replace(old, has_strict_outer=rng.random() < 0.5)
    match edit:
        case "add":
            new = replace(old, fields=(other, field))
        case "add required":
            new = replace(old, fields=(other, replace(field, default="")))
        case "rename":
            new = replace(old, fields=(other, replace(field, name="bonus")))
        case "change default":
            (default,) = set(kind.defaults) - {field.default}
            new = replace(old, fields=(other, replace(field, default=default)))
        case "add private":
            new = replace(old, has_private=True)
        case _:
            new = replace(old, library=rng.choice([each for each in LIBRARIES if each != library]))
    subject = "payload" if edit == "add private" else rng.choice(SUBJECTS)  # only a payload is computed again
    return Change(edit, subject, old, new)
