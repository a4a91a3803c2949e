"""The statements on the tables for keys, steps and tasks."""

from __future__ import annotations

from typing import Any

import pytest

from raftcoord.steps import setup, tables
from tests.steps.shop import EACH, Shop


@EACH
@pytest.mark.parametrize("is_expected", [False, True])
def test_put_inserts_or_changes_a_row_that_meets_the_conditions(shop: Shop, is_expected: bool) -> None:
    claims = shop.store.in_branch(tables.CLAIMS)
    with setup.connected(shop.store.resource) as session:

        def put(owner: str, **conditions: Any) -> tuple[bool, object]:
            row = {"id": "a", "owner": "new"}
            done = session.run(claims.put(row, ("id",), {"owner": owner}, is_expected=is_expected, **conditions))
            return done, session.run(claims.select("owner", claims.where(id="a")))[0][0]

        session.run(claims.insert_new({"id": "b", "owner": "new"}))
        assert put("x", if_equal={"owner": "other"}) == (True, "new")
        assert put("x", if_equal={"owner": "other"}) == (False, "new")
        assert put("x", unless_equal={"owner": "new"}) == (False, "new")
        assert put("x", if_equal={"owner": "new"}, unless_equal={"owner": "undo"}) == (True, "x")
        assert put("x") == (True, "x")
        assert session.run(claims.select("owner", claims.where(id="b"))) == [("new",)]
