"""A change in place is detected in every kind of column value."""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import date
from enum import Enum
from functools import cached_property
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from raftcoord.integrations.sqlalchemy.column_contents import ColumnContents, have_same_content


class Base(orm.DeclarativeBase):
    pass


class Cart(Base):
    __tablename__ = "carts"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    content = orm.mapped_column(sa.PickleType)


@dataclass(frozen=True)
class Order:
    items: Any


class Counter:
    """A value whose hash and repr do not depend on its content."""

    count = 0


@dataclass(unsafe_hash=True)
class HashedCounter:
    count: int = field(default=0, repr=False)


class Money:
    """An immutable value that fills two kinds of cache when it is used."""

    def __init__(self, cents: int) -> None:
        self._cents = cents

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Money) and self._cents == other._cents

    def __hash__(self) -> int:
        return hash(self._cents)

    @cached_property
    def text(self) -> str:
        self._euros = self._cents / 100
        return f"{self._euros} EUR"


def record_columns(state: Any) -> ColumnContents:
    contents = ColumnContents()
    contents.record(state, state.dict)
    return contents


def make_cyclic_counter() -> Any:
    counter: Any = Counter()
    counter.parent = counter
    return counter


class Vector(bytearray):
    """An array whose repr omits elements, as NumPy's does."""

    def __repr__(self) -> str:
        return "Vector()"


@pytest.mark.parametrize(
    ("make", "change"),
    [
        pytest.param(lambda: {"a": [1]}, lambda value: value.update(a=[True]), id="equal value of another type"),
        pytest.param(lambda: [2**70], lambda value: value.append(1), id="large integer"),
        pytest.param(lambda: ["\ud800"], lambda value: value.append(1), id="lone surrogate"),
        pytest.param(list, lambda value: value.extend([value, value]), id="cycle"),
        pytest.param(set, lambda value: value.add(1), id="set"),
        pytest.param(lambda: {(1, 2): []}, lambda value: value[1, 2].append(1), id="key that JSON lacks"),
        pytest.param(lambda: ("tea", []), lambda value: value[1].append(1), id="tuple"),
        pytest.param(lambda: Order([]), lambda value: value.items.append(1), id="frozen dataclass"),
        pytest.param(Vector, lambda value: value.append(1), id="array"),
    ],
)
def test_changed_value_is_not_listed(make: Callable[[], Any], change: Callable[[Any], None]) -> None:
    cart = Cart(id=1, content=make())
    state = sa.inspect(cart)
    contents = record_columns(state)
    assert contents.list_unchanged(state) == ["id", "content"]
    change(cart.content)
    assert contents.list_unchanged(state) == ["id"]


@pytest.mark.parametrize("make", [Counter, HashedCounter, make_cyclic_counter])
@pytest.mark.parametrize(
    "wrap",
    [
        pytest.param(lambda value: value, id="alone"),
        pytest.param(lambda value: [2**70, "\ud800", value], id="list"),
        pytest.param(lambda value: (value,), id="tuple"),
        pytest.param(lambda value: {value}, id="set"),
        pytest.param(lambda value: deque([value]), id="deque"),
        pytest.param(lambda value: {date.min: value}, id="dictionary"),
        pytest.param(Order, id="frozen dataclass"),
    ],
)
def test_changed_object_is_found_in_any_container(make: Callable[[], Any], wrap: Callable[[Any], Any]) -> None:
    counter = make()
    cart = Cart(content=wrap(counter))
    state = sa.inspect(cart)
    contents = record_columns(state)
    assert contents.list_unchanged(state) == ["content"]
    counter.count = 1
    assert contents.list_unchanged(state) == []


def test_immutable_value_is_listed_after_it_is_used_or_replaced() -> None:
    cart = Cart(content=Money(100))
    state = sa.inspect(cart)
    contents = record_columns(state)
    assert cart.content.text == "1.0 EUR"
    assert contents.list_unchanged(state) == ["content"]
    cart.content = Money(200)
    assert contents.list_unchanged(state) == ["content"]


def test_enum_member_is_listed_whatever_its_hash() -> None:
    class Status(Enum):
        OPEN = 1
        __hash__ = object.__hash__

    cart = Cart(content=Status.OPEN)
    state = sa.inspect(cart)
    contents = record_columns(state)
    assert contents.list_unchanged(state) == ["content"]


def test_assignment_of_the_same_value_is_not_a_change() -> None:
    cart = Cart()
    money = Money(100)
    orm.attributes.set_committed_value(cart, "content", money)
    state = sa.inspect(cart)
    contents = record_columns(state)
    cart.content = money
    contents.record_flush(state)
    assert contents.list_unchanged(state) == ["content"]


def test_target_of_a_weak_proxy_is_not_part_of_the_value() -> None:
    shared = Counter()
    cart = Cart(content=[weakref.proxy(shared)])
    state = sa.inspect(cart)
    contents = record_columns(state)
    shared.count = 1
    assert contents.list_unchanged(state) == ["content"]


def test_values_with_the_same_hash_can_differ_in_content() -> None:
    assert hash(Money(-1)) == hash(Money(-2))
    assert not have_same_content(Money(-1), Money(-2))
    assert have_same_content(Money(-1), Money(-1))
