"""Behind a login, a decorated view observes and stores the same as a plain one, or fails without an effect.

``python -m pytest -s -m nightly tests/judges/differential/test_generated_views.py`` prints how many views have each
result.
"""

from collections import Counter
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import sqlalchemy
from sqlalchemy import orm

from raftcoord import LocalProtocolError, testing
from raftcoord.integrations.sqlalchemy import JoinTicket, Session, attach
from tests.databases.banks import PostgreSqlBank
from tests.judges.differential.generated_views import (
    GUIDE_LOCKS,
    LOGINS,
    OTHER_LOCKS,
    Base,
    Card,
    Site,
    User,
    View,
    generate,
)

RARE = [
    View(0, "default", "filtered nested and_", "nothing", ["delete card", "commit", "read"], 0),
    View(0, "isolation_level", "and_ for later loads", "nothing", ["read"], 0),
    View(0, "retry", "criteria", "nothing", ["named relationships", "read"], 1),
    View(0, "retry", "criteria for later loads", "nothing", ["read", "named relationships", "read"], 2),
    View(0, "retry", "lazy", "nothing", ["change the login's JSON", "flag JSON", "read"], 0),
]
"""Views that few seeds generate, and that must equal their plain versions."""


def list_allowed(view: View) -> set[str]:
    allowed = {"equal"}
    if OTHER_LOCKS.keys() & view.actions:
        allowed.add("refused")
    has_changed = view.write not in ("nothing", "other row")
    is_filtered = view.login.startswith("filtered")
    if view.options == "retry" and (has_changed or is_filtered or any("change" in each for each in view.actions)):
        allowed.add("503")
    if view.options == "isolation_level" and has_changed:
        allowed.add("503")
    if view.options == "isolation_level" and is_filtered:
        allowed.add("refused")
    return allowed


@pytest.mark.slow("it sends two requests for each view")
@pytest.mark.parametrize("is_async", [False, True], ids=["synchronous", "asynchronous"])
@pytest.mark.parametrize("count", [15, pytest.param(250, marks=pytest.mark.nightly)])
def test_decorated_view_equals_plain_view_or_is_refused(postgresql: Any, count: int, is_async: bool) -> None:
    first = count if is_async else 0
    wrong = []
    with closing(PostgreSqlBank(postgresql)) as bank, Site(bank.url, is_async=is_async) as site:
        assert [site.compare(view) for view in RARE] == ["equal"] * len(RARE)
        for title, locks in ("the guide's locks", GUIDE_LOCKS), ("other locks", OTHER_LOCKS):
            results = Counter[str]()
            for view in (generate(seed, locks) for seed in range(first, first + count)):
                results[result := site.compare(view)] += 1
                if result not in list_allowed(view):
                    wrong.append(f"{view}: {result}")
            print(f"SQLAlchemy {sqlalchemy.__version__}, {title}: {dict(results)}")
    assert not wrong, "\n".join(wrong)


def test_joined_view_in_sqlite_keeps_the_logins_filter_or_is_refused(tmp_path: Path) -> None:
    """Outside PostgreSQL, joining restarts the login's transaction."""
    url = f"sqlite:///{tmp_path}/users.db"
    engine = attach(sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool), "users")
    Base.metadata.create_all(engine)
    with orm.Session(engine) as setup, setup.begin():
        setup.add(User(cards=[Card(cents=100), Card(cents=-1)]))

    def serve(login: str, headers: dict[str, str]) -> SimpleNamespace:
        ticket = JoinTicket(headers)
        with Session(engine, client=client, timeout=60) as session:
            user = session.scalars(LOGINS[login]).unique().one()
            cents = session.run_joined(lambda _: [each.cents for each in user.cards], ticket)
        return ticket.add_receipt(SimpleNamespace(status_code=200, headers={}, cents=cents))

    def post(login: str) -> Any:
        with client.transaction(timeout=60, wait="completed") as tx:
            return tx.http("users", serve, login).cents

    with testing.cluster(resources={"users": url}) as cluster:
        client = cluster.client()
        assert post("criteria") == post("and_ for later loads") == [100]
        with pytest.raises(LocalProtocolError, match=r"User\.cards.*with_loader_criteria"):
            post("filtered by text")
