"""Generated values of any type reach the second phase, or the first phase refuses them."""

import secrets
import threading
from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import field, make_dataclass
from fractions import Fraction
from ipaddress import IPv6Address
from pathlib import Path
from typing import Any
from uuid import uuid4

import msgspec
import pydantic
import pytest
from bson import Binary, Decimal128, Int64, ObjectId

from raftcoord.errors import LocalProtocolError
from raftcoord.participants.payloads.stored import StoredBranch
from raftcoord.participants.payloads.typed import make_payload_reader
from raftcoord.values.typed import DoesNotFit


class Code(str):
    __slots__ = ()


class Holder:
    def __init__(self, *values: Any) -> None:
        self.values = list(values)


def both_phases(factory: Callable[[], Any], form: str = "dataclass") -> tuple[Any, Any, bytes]:
    """Return the default that each phase gets, and the stored bytes."""
    name = f"Order{uuid4().hex}"  # each warning is logged once
    kind: type = make_dataclass(name, [("x", Any, field(default_factory=factory))])
    if form == "model":
        default = pydantic.Field(default_factory=factory)
        kind = pydantic.create_model(name, __config__={"extra": "forbid"}, x=(Any, default))
    elif form == "struct":
        kind = msgspec.defstruct(name, [("x", Any, msgspec.field(default_factory=factory))], forbid_unknown_fields=True)
    read = make_payload_reader(kind)
    stored = StoredBranch.from_payload({}).with_typed_payload(first := read({}), read)
    return first.x, StoredBranch.parse(stored.text).payload(kind, read).x, bytes.fromhex(stored.typed_payload)


@pytest.mark.parametrize("form", ["dataclass", "model", "struct"])
@pytest.mark.parametrize(
    "factory",
    [
        ObjectId,
        lambda: [Code(uuid4()), Path("holds", uuid4().hex), IPv6Address(uuid4().int), Fraction(uuid4().int, 7)],
        lambda: [Int64(secrets.randbits(60)), Decimal128(str(secrets.randbits(60)))],
        lambda: [pydantic.HttpUrl(f"https://example.com/{uuid4()}"), pydantic.SecretStr(uuid4().hex)],
        lambda: {ObjectId(): Fraction(1, 3), uuid4(): ObjectId()},
        lambda: [{ObjectId(), ObjectId()}, deque([ObjectId()]), OrderedDict(id=uuid4())],
    ],
)
def test_generated_value_is_kept(factory: Callable[[], Any], form: str, caplog: pytest.LogCaptureFixture) -> None:
    first, second, _ = both_phases(factory, form)
    assert (second, caplog.messages) == (first, [])


def test_path_that_changes_later_is_kept() -> None:
    days = iter(["monday", "monday", "tuesday"])
    assert both_phases(lambda: Path(next(days)))[1] == Path("monday")


def test_text_that_changes_later_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    keys = iter(["old", "old", "rotated"])
    assert both_phases(lambda: Code(next(keys)))[1] == "rotated"
    assert "Code in the payload Order" in caplog.text


def test_shared_objects_and_constant_secrets_are_not_stored(caplog: pytest.LogCaptureFixture) -> None:
    service = Holder("api-key")
    first, second, stored = both_phases(
        lambda: [Holder(uuid4(), service), service, pydantic.SecretStr("api-key"), Code("api-key"), Binary(b"api-key")]
    )
    assert (second[0].values, second[1:], caplog.messages) == (first[0].values, first[1:], [])
    assert b"api-key" not in stored


def test_generated_value_that_cannot_be_stored_is_refused() -> None:
    with pytest.raises(LocalProtocolError, match="Holder in the payload Order"):
        both_phases(lambda: Holder(uuid4(), threading.Lock()))
    shared = Holder(uuid4(), threading.Lock())
    assert both_phases(lambda: shared)[1] is shared


def test_generated_value_of_a_changed_class_does_not_fit() -> None:
    values = iter([ObjectId(), ObjectId(), Holder()])
    with pytest.raises(DoesNotFit, match="cannot be restored as Holder"):
        both_phases(lambda: next(values))


def test_row_that_validation_loads_is_current() -> None:
    class Row(Holder):
        def __eq__(self, other: object) -> bool:
            return isinstance(other, Row) and self.values[0] == other.values[0]

        def __hash__(self) -> int:
            return hash(self.values[0])

    balances = iter([10, 20, 30])
    assert both_phases(lambda: Row("key", next(balances)))[1].values == ["key", 30]


def test_object_that_all_lines_share_is_read_once_per_phase(caplog: pytest.LogCaptureFixture) -> None:
    reads = []

    class Catalog:
        def __reduce__(self) -> Any:
            reads.append(self)
            return Catalog, ()

    catalog = Catalog()
    first, second, _ = both_phases(lambda: [Holder(key, catalog) for key in (1, 2, uuid4(), uuid4())])
    assert [each.values for each in first] == [each.values for each in second]
    assert (len(reads), caplog.messages) == (2, [])
