"""Generates an order with many lines, and describes its values in each phase, before and after a class change."""

import random
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any, Final, NamedTuple

from raftcoord.participants.payloads.stored import StoredBranch
from raftcoord.participants.payloads.typed import make_payload_reader

MODULE: Final = "generated_lines"
_IMPORTS: Final = (
    "from dataclasses import dataclass\nfrom decimal import Decimal\nfrom typing import Any\nimport msgspec, pydantic"
)
_DATACLASS: Final = "@dataclass(kw_only=True)\nclass {}:"
_MODEL: Final = "class {}(pydantic.BaseModel):"
_STRUCT: Final = "class {}(msgspec.Struct, kw_only=True):"
_DATACLASSES: Final = (
    _DATACLASS,
    "@dataclass(kw_only=True, slots=True)\nclass {}:",
    "@dataclass(kw_only=True, frozen=True)\nclass {}:",
)
_MODELS: Final = (_MODEL, "class {}(pydantic.BaseModel, extra='allow'):")
_STRUCTS: Final = (
    _STRUCT,
    "class {}(msgspec.Struct, kw_only=True, frozen=True, tag=True):",
    "class {}(msgspec.Struct, kw_only=True, dict=True):",
)
_LINE_CLASSES: Final = {
    _DATACLASS: _DATACLASSES + _MODELS + _STRUCTS,
    _MODEL: _DATACLASSES + _MODELS + _MODELS,
    _STRUCT: _DATACLASSES + _STRUCTS + _STRUCTS,
}
_SCALARS: Final[dict[str, list[Any]]] = {
    "int": [0, 1, -7, 2**62],
    "str": ["", "tea", "grün"],
    "float": [0.0, 9.5, 3],
    "bool": [False, True],
    "bytes": [b"", b"\xff"],
    "str | None": [None, "", "note"],
    "float | None": [None, 0.5],
    "Any": [None, 0, "x"],
}
_VALUES: Final = _SCALARS | {
    "Decimal": ["0", "9.50"],
    "list[int]": [[], [1]],
    "Part": [{"size": 1}],
    "Part | None": [None, {"size": 2}],
}
_WRONG_VALUES: Final = (None, True, "7", 1.5, float("nan"), 2**63, -(2**63), [], {"size": 1, "other": 2}, 13)
_METHODS: Final = (
    "def __post_init__(self):\n        if self.f0 == 13: raise ValueError('13 is sold out')",
    "def __post_init__(self):\n        if self.f0 == 1: object.__setattr__(self, 'total', 5)",
    "_cache: Any = 3",
)


class _Shape(NamedTuple):
    order: str
    line: str
    fields: list[tuple[str, str, str]]
    """Each field's name, annotation and default."""
    method: str
    lines: str


def describe(seed: int) -> list[str]:
    """Return the parsed payload, the stored text and the restored values of ``seed``, or the errors instead."""
    rng = random.Random(seed)
    shape = _draw_shape(rng)
    sent = {"lines": _draw_lines(rng, shape)}
    stored = StoredBranch.from_payload(sent)
    with _define(shape) as order:
        try:
            read = make_payload_reader(order)
            payload = read(stored.sent_payload())
        except Exception as error:
            return [f"refused: {error!r}"]
        stored = stored.with_typed_payload(payload, read).with_result(payload.lines, None)
        return [_show(payload), stored.text, *describe_restored(seed, stored.text)]


def describe_restored(seed: int, text: str) -> list[str]:
    """Restore the stored ``text`` of ``seed`` with the same classes, and with changed ones."""
    rng = random.Random(seed)
    shape = _draw_shape(rng)
    return [*_restore(shape, StoredBranch.parse(text)), *_restore(_change(rng, shape), StoredBranch.parse(text))]


def _restore(shape: _Shape, stored: StoredBranch) -> list[str]:
    with _define(shape) as order:
        payload = _attempt(lambda: stored.payload(order, make_payload_reader(order)))
        return [payload, _attempt(stored.decode_return_value)]


def _attempt(restore: Callable[[], Any]) -> str:
    try:
        return _show(restore())
    except Exception as error:
        return f"waits: {error!r}"


def _show(value: Any) -> str:
    """Like ``repr``, with the state that it omits."""
    lines = getattr(value, "lines", value)
    hidden = ("__dict__", "__pydantic_extra__", "__pydantic_private__")
    states = [
        [sorted(getattr(line, "model_fields_set", ())), *(getattr(line, name, "none") for name in hidden)]
        for line in lines
    ]
    return f"{value!r} {states!r}"


def _draw_field(rng: random.Random, name: str) -> tuple[str, str, str]:
    annotation = rng.choice(list(_SCALARS if rng.random() < 0.85 else _VALUES))
    has_default = annotation in _SCALARS and rng.random() < 0.4
    return name, annotation, f" = {rng.choice(_VALUES[annotation])!r}" if has_default else ""


def _draw_shape(rng: random.Random) -> _Shape:
    order = rng.choice(list(_LINE_CLASSES))
    fields = [_draw_field(rng, f"f{number}") for number in range(rng.randint(1, 4))]
    method = rng.choice(_METHODS) if rng.random() < 0.3 else ""
    return _Shape(
        order, rng.choice(_LINE_CLASSES[order]), fields, method, rng.choice(["list[Line]", "tuple[Line, ...]"])
    )


def _change(rng: random.Random, shape: _Shape) -> _Shape:
    *kept, last = shape.fields
    return rng.choice(
        [
            shape._replace(fields=kept),
            shape._replace(fields=[*shape.fields, _draw_field(rng, "new")]),
            shape._replace(fields=[*kept, ("renamed", *last[1:])]),
            shape._replace(fields=[*kept, _draw_field(rng, last[0])]),
            shape._replace(fields=[last, *kept]),
            shape._replace(line=rng.choice(_LINE_CLASSES[shape.order])),
            shape._replace(method=rng.choice(["", *_METHODS])),
        ]
    )


def _draw_lines(rng: random.Random, shape: _Shape) -> list[Any]:
    omitted_share = rng.choice([0, 0.5, 1])
    lines: list[Any] = [
        {
            name: rng.choice(_VALUES[annotation])
            for name, annotation, default in shape.fields
            if not default or rng.random() >= omitted_share
        }
        for _ in range(rng.choice([3, 8, 9, 20, 20]))
    ]
    at = rng.randrange(len(lines))
    name = rng.choice(shape.fields)[0]
    match rng.randrange(12):
        case 0:
            lines[at]["unknown"] = 1
        case 1:
            lines[at].pop(name, None)
        case 2 | 3 | 4:
            lines[at][name] = rng.choice(_WRONG_VALUES)
        case 5:
            lines[at] = rng.choice(_WRONG_VALUES)
    return lines


@contextmanager
def _define(shape: _Shape) -> Iterator[type]:
    body = [*(f"{name}: {annotation}{default}" for name, annotation, default in shape.fields), shape.method or "pass"]
    source = [
        _IMPORTS,
        _DATACLASS.format("Part") + "\n    size: int",
        "\n    ".join([shape.line.format("Line"), *body]),
        shape.order.format("Order") + f"\n    lines: {shape.lines}",
    ]
    module = sys.modules[MODULE] = ModuleType(MODULE)
    try:
        exec(compile("\n".join(source), MODULE, "exec", dont_inherit=True), vars(module))
        yield module.Order
    finally:
        sys.modules.pop(MODULE, None)
