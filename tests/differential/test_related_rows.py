"""After a lock, a decorated view reads related rows that are at least as new as a plain view's."""

from __future__ import annotations

from contextlib import closing
from functools import partial
from typing import Any

import pytest

from tests.databases.banks import PostgreSqlBank
from tests.differential.related_rows import FILTERED, LOGINS, VIEWS, observe

pytestmark = pytest.mark.parametrize("is_async", [False, True], ids=["synchronous", "asynchronous"])


def observe_in_new_database(server: Any, is_async: bool, **options: Any) -> dict[str, dict[str, list[str]]]:
    with closing(PostgreSqlBank(server)) as bank:
        return observe(bank.url, is_async, **options)


@pytest.fixture
def stale(postgresql: Any, is_async: bool) -> dict[str, dict[str, list[str]]]:
    return observe_in_new_database(postgresql, is_async)


@pytest.mark.slow("it sends about 1,000 requests")
def test_decorated_view_never_reads_older_rows(
    stale: dict[str, dict[str, list[str]]], postgresql: Any, is_async: bool
) -> None:
    assert stale["plain"]["lazy/get"] == ["wallet", "cards", "wallet.cards"]
    wrong = []
    for view in VIEWS:
        plain = stale["plain commit" if view == "commit" else "plain"]
        for story, names in stale[view].items():
            login, lock = story.split("/")
            allowed = set() if lock == "manual" else FILTERED.get(login, set()).intersection(plain[story])
            if not allowed.issuperset(names):
                wrong.append(f"{view}, {story}: {names}")
    assert not wrong, "\n".join(wrong)
    assert observe_in_new_database(postgresql, is_async, collects=True) == stale


@pytest.mark.slow("it sends about 300 requests")
def test_collector_does_not_affect_objects_in_cycles(postgresql: Any, is_async: bool) -> None:
    """The other locks only unload the relationships. The next load then depends on the collector in any view."""
    run = partial(observe_in_new_database, postgresql, is_async, locks=["get", "manual"], has_cycles=True)
    stale = run(collects=False)
    assert run(collects=True) == stale
    assert not any(stale[view][f"{login}/manual"] for view in VIEWS for login in LOGINS)
