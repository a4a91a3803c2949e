"""The time and the payloads of a keyed submit."""

from datetime import UTC, datetime
from typing import Any

import msgspec
import pytest

from raftcoord import LocalProtocolError, txid_for
from raftcoord.api.payloads import validate_payloads
from raftcoord.values.plain import to_plain


@pytest.mark.parametrize(
    ("created", "advice"),
    [
        (1_800_000_000, "in seconds"),
        (1_800_000_000.5, "in seconds"),
        (1_800_000_000_000_000, "in microseconds"),
        (1_800_000_000_000_000_000, "in nanoseconds"),
        (datetime(2027, 1, 1, tzinfo=UTC), r"int\(value.timestamp\(\) \* 1000\)$"),
        (datetime.fromisoformat("2027-01-01"), "time zone"),
        (True, "got True$"),
        (float("nan"), "got nan$"),
    ],
)
def test_error_explains_how_to_convert_the_time(created: Any, advice: str) -> None:
    with pytest.raises(LocalProtocolError, match=advice):
        txid_for("pay", created)


def test_sending_a_set_leaves_the_model_unchanged() -> None:
    class Order(msgspec.Struct, frozen=True, rename="upper"):
        seats: set[str]

        def __post_init__(self) -> None:
            assert isinstance(self.seats, set)

    order = Order({"a", "b"})
    assert to_plain(order, "the payload") in ({"SEATS": ["a", "b"]}, {"SEATS": ["b", "a"]})
    assert order.seats == {"a", "b"}


def test_struct_with_a_set_works_on_msgspec_0_18(monkeypatch: pytest.MonkeyPatch) -> None:
    class Tagged(msgspec.Struct, frozen=True):
        tags: frozenset[str]

    monkeypatch.delattr(msgspec.structs, "force_setattr", raising=False)
    assert validate_payloads({"a": Tagged(frozenset("hgfedcba"))}) == {"a": {"tags": list("abcdefgh")}}
