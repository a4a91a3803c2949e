"""Functions, values and keys that look alike are not mistaken for each other."""

import sys
from collections.abc import Callable
from dataclasses import make_dataclass
from enum import Enum, Flag, IntEnum, IntFlag
from functools import reduce
from typing import Any
from uuid import UUID

import msgpack
import msgspec
import pytest

import raftcoord
from raftcoord.errors import LocalProtocolError
from raftcoord.steps.functions import decorators, registry, values
from raftcoord.steps.jobs.undo import fetch_provider_result
from raftcoord.steps.keys.request import validate_request_id
from raftcoord.values.typed import DoesNotFit
from tests.steps.shop import SQLITE, Shop

Factory = Callable[..., Any]


@pytest.fixture(autouse=True)
def _one_empty_registry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(decorators, "STEPS", registry.Registry())
    monkeypatch.setattr(decorators, "TASKS", decorators.STEPS)


def debit(key: str, amount: object = 950) -> Any:
    return amount


def dump(value: object) -> str:
    return values.dump(value, "the value", 1000)


def test_lookup_receives_step_defaults() -> None:
    step: Any = raftcoord.step(name="debit")(debit)
    for lookup, expected in ((lambda key, amount: amount, 950), (lambda key, amount=1: amount, 1)):
        step.lookup(lookup)
        assert fetch_provider_result(step, "key", step._dump_arguments((), {})) == expected


@pytest.fixture
def define(monkeypatch: pytest.MonkeyPatch) -> Factory:
    """Creates or replaces a top-level class of this module."""

    def define(create: Factory, name: str, *args: Any, **kwargs: Any) -> Any:
        kind = create(name, *args, **kwargs)
        kind.__module__ = __name__
        monkeypatch.setitem(globals(), name, kind)
        return kind

    return define


def test_argument_class_distinguishes_calls(define: Factory) -> None:
    step = raftcoord.step(debit)
    euros, yen = (define(type, name, (int,), {})(950) for name in ("Euros", "Yen"))
    assert step._is_same_call(dump(([euros], {})), step._dump_arguments((euros,), {}))
    assert not step._is_same_call(dump(([euros], {})), step._dump_arguments((yen,), {}))


@pytest.mark.parametrize(("base", "number", "name"), [(Enum, 1, "EUR"), (Flag, 3, "EUR|USD")])
def test_renumbered_enum_member_keeps_its_name(define: Factory, base: type, number: int, name: str) -> None:
    old = define(base, "Currency", "EUR USD")
    stored = dump(old(number))
    _, path, value = msgpack.unpackb(bytes.fromhex(stored))
    kind = reduce(lambda owner, part: vars(owner)[part], path.split(":")[1].split("."), sys.modules[__name__])
    assert (kind, value) == (old, number)
    define(base, "Currency", "CHF EUR USD")
    assert values.load(stored).name == name
    define(base, "Currency", "USD YEN")
    with pytest.raises(DoesNotFit, match="keep its old members"):
        values.load(stored)


@pytest.mark.parametrize("namespace", [{}, {"__post_init__": lambda self: setattr(self, "fee", 1)}])
def test_renamed_field_is_reported_and_added_field_is_not(define: Factory, namespace: dict[str, Any]) -> None:
    def payout(*names: str) -> Any:
        return define(make_dataclass, "Payout", [(each, int, 0) for each in names], namespace=namespace)

    stored = dump(payout("cents")(950))
    assert payout("cents", "tip")(950, 0) == values.load(stored)
    payout("amount")
    with pytest.raises(DoesNotFit, match="renamed to 'amount'; keep the old field, with a default"):
        values.load(stored)
    assert payout("amount", "cents")(0, 950) == values.load(stored)


@pytest.mark.parametrize(("default", "given"), [("EUR", "JPY"), (30, 0), (True, False), (None, 0)])
def test_job_waits_for_a_removed_field_unless_its_default_was_empty(define: Factory, default: Any, given: Any) -> None:
    payout = define(make_dataclass, "Payout", [("cents", int), ("option", Any, default)])
    with_default, with_value = dump(payout(950)), dump(payout(950, given))
    define(make_dataclass, "Payout", [("cents", int)])
    if not default:
        assert values.load(with_default, is_for_job=True).cents == 950
    for stored in [with_value, with_default] if default else [with_value]:
        with pytest.raises(DoesNotFit, match="Payout has no field 'option'"):
            values.load(stored, is_for_job=True)


def test_job_without_its_defaults_waits_for_any_removed_field(define: Factory) -> None:
    payout = define(make_dataclass, "Payout", [("cents", int)])

    def load(**attributes: int) -> Any:
        snapshot = ["instance", f"{payout.__module__}:Payout", attributes]
        return values.load(msgpack.packb(snapshot).hex(), is_for_job=True)

    assert load(cents=950) == payout(950)
    with pytest.raises(DoesNotFit, match="Payout has no field 'tip'"):
        load(cents=950, tip=0)


@pytest.mark.parametrize(("base", "number"), [(IntEnum, 20), (Enum, 20), (Enum, "c")])
def test_renamed_enum_member_is_restored_by_value(define: Factory, base: type, number: object) -> None:
    stored = dump(define(base, "State", {"PAID": 1, "CANCELED": number}).CANCELED)
    assert define(base, "State", {"PAID": 1, "CANCELLED": number}).CANCELLED is values.load(stored)
    define(base, "State", {"PAID": 1})
    with pytest.raises(DoesNotFit):
        values.load(stored)


@pytest.mark.parametrize("base", [Enum, IntEnum, IntFlag])
def test_renamed_auto_enum_member_needs_alias(define: Factory, base: type) -> None:
    stored = dump(define(base, "State", "PAID CANCELED").CANCELED)
    define(base, "State", "PAID PAY_OUT CANCELLED")
    with pytest.raises(DoesNotFit, match="OLD = NEW"):
        values.load(stored)
    assert define(base, "State", {"PAID": 1, "CANCELLED": 2, "CANCELED": 2}).CANCELLED is values.load(stored)


class Bill(msgspec.Struct):
    lines: list[Any]

    def __post_init__(self) -> None:
        self.lines.append(50)


def test_post_init_does_not_change_a_restored_struct() -> None:
    bill = Bill([Bill([900])])
    assert values.load(dump(bill)) == values.copy_value(bill, dump(bill)) == bill == Bill([Bill([900])])


@SQLITE
def test_scope_can_be_an_int_or_a_uuid(shop: Shop) -> None:
    scopes: list[Any] = [0, UUID(int=1)]
    for scope in scopes:
        assert shop.client.run(lambda tx: 1, key="k", operation="order", scope=scope) == 1
        assert shop.client.run(lambda tx: 2, key="k", operation="order", scope=str(scope)) == 1


def test_error_truncates_long_key_and_keeps_closing_quote() -> None:
    with pytest.raises(LocalProtocolError, match=r"the key 'k+\.\.\.' is invalid"):
        validate_request_id("k" * 1000, "")
