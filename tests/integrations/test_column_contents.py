"""A change in place is detected in every kind of column value."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import date
from ipaddress import ip_network
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from raftcoord.integrations.sqlalchemy.column_contents import ColumnContents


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
    contents = ColumnContents()
    contents.record(state, state.dict)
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
    contents = ColumnContents()
    contents.record(state, state.dict)
    assert contents.list_unchanged(state) == ["content"]
    counter.count = 1
    assert contents.list_unchanged(state) == []


def test_immutable_value_is_listed_after_it_is_used_or_replaced() -> None:
    cart = Cart(content=ip_network("10.0.0.0/8"))
    state = sa.inspect(cart)
    contents = ColumnContents()
    contents.record(state, state.dict)
    assert cart.content.broadcast_address  # the value caches it
    assert contents.list_unchanged(state) == ["content"]
    cart.content = ip_network("10.1.0.0/16")
    assert contents.list_unchanged(state) == ["content"]
