"""A change in place is detected in every kind of column value."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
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
    items: list[int]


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
