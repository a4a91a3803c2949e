"""A request's response, rows, steps and tasks agree, even if the view rolls back or omits a commit."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from flask import Flask, abort, after_this_request, g, redirect
from sqlalchemy import func, insert, orm, select, text
from sqlalchemy.exc import IntegrityError

import raftcoord
from raftcoord import LocalProtocolError, testing
from raftcoord.flask import runtime
from raftcoord.integrations.sqlalchemy import after_commit
from tests.client.no_nodes.shop import Shop, charge, confirm, provider
from tests.flask.site import KEYED, Buyer, Order, db, post, raft
from tests.flask.test_views import on_postgresql, on_sqlite, paid


def catch_duplicate() -> None:
    try:
        db.session.execute(insert(Buyer).values(id=1))
    except IntegrityError:
        db.session.rollback()


ROLLBACKS: dict[str, Callable[[], object]] = {
    "rollback": catch_duplicate,
    "close": lambda: db.session.close(),
    "remove": lambda: db.session.remove(),
}
WRITES: dict[str, Callable[[], object]] = {
    "object": lambda: db.session.add(Order(name="tea")),
    "text": lambda: db.session.execute(text("INSERT INTO orders VALUES ('tea')")),
    "connection": lambda: db.session.connection().execute(insert(Order).values(name="tea")),
    "task": lambda: raft.after_commit(confirm, "tea"),
}


@raftcoord.step(name="flask.reserve")
def reserve(key: str) -> None:
    pass


@reserve.undo
def release(key: str, result: None) -> None:
    raft.after_commit(confirm, "released")
    db.session.commit()


def settle(app: Flask) -> list[str]:
    with app.app_context():
        raft.settle()
    return provider.mails


@pytest.mark.parametrize("lost", ["key", "step"])
def test_nothing_commits_after_the_key_or_a_step_is_rolled_back(app: Flask, shop: Shop, lost: str) -> None:
    @app.post("/<rollback>/<write>/<end>")
    @raft.atomic(**KEYED if lost == "key" else {})
    def order(rollback: str, write: str, end: str) -> Any:
        if lost == "step":
            raft.session.step(charge, 950)
        ROLLBACKS[rollback]()
        WRITES[write]()
        if end == "commit":
            db.session.commit()
            return "", 409
        return "", 201

    for path in (f"/{a}/{b}/{end}" for a in ROLLBACKS for b in WRITES for end in ("commit", "return")):
        with pytest.raises(LocalProtocolError, match=f"discarded .*{lost}.*begin_nested"):
            post(app, path)
    assert (shop.orders, paid(), settle(app)) == ([], [], [])


@on_postgresql
@pytest.mark.parametrize("query", [text("SELECT place()"), select(func.place())], ids=["text", "select"])
def test_select_that_writes_does_not_commit_without_the_key(app: Flask, shop: Shop, query: Any) -> None:
    shop.query("CREATE FUNCTION place() RETURNS void LANGUAGE sql AS $$ INSERT INTO orders VALUES ('tea') $$")

    @app.post("/place")
    @raft.atomic(**KEYED)
    def place() -> str:
        db.session.rollback()
        db.session.execute(query)
        return ""

    with pytest.raises(LocalProtocolError, match="discarded its key"):
        post(app, "/place")
    assert shop.orders == []


@on_sqlite
@pytest.mark.parametrize("rollback", ROLLBACKS)
def test_view_without_key_or_step_commits_after_a_rollback(app: Flask, shop: Shop, rollback: str) -> None:
    @app.post("/order")
    @raft.atomic
    def order() -> str:
        ROLLBACKS[rollback]()
        db.session.add(Order(name=raft.session.step(charge, 950)))
        return ""

    assert (post(app, "/order").status_code, shop.orders, paid()) == (200, ["charge-1"], ["charge-1"])


@on_postgresql
@pytest.mark.parametrize(
    "write",
    [
        "TRUNCATE orders",
        "CREATE SCHEMA tenant",
        "SELECT lo_from_bytea(0, 'invoice')",
        "SET LOCAL track_counts = off; INSERT INTO orders VALUES ('tea')",  # as uncounted as a foreign table's row
    ],
)
def test_write_without_counted_rows_does_not_commit_without_the_key(app: Flask, write: str) -> None:
    @app.post("/place")
    @raft.atomic(**KEYED)
    def place() -> str:
        db.session.rollback()
        for statement in write.split("; "):
            db.session.execute(text(statement))
        return ""

    with pytest.raises(LocalProtocolError, match="discarded its key"):
        post(app, "/place")


@on_postgresql
@pytest.mark.parametrize(
    "read", ["SELECT nextval('numbers')", "SELECT 1 FROM orders FOR UPDATE", "SELECT length(lo_get(7))"]
)
def test_form_can_read_with_locks_after_a_rollback(app: Flask, shop: Shop, read: str) -> None:
    shop.query("CREATE SEQUENCE numbers; INSERT INTO orders VALUES ('tea'); SELECT lo_from_bytea(7, 'x')")

    @app.post("/form")
    @raft.atomic(**KEYED)
    def form() -> str:
        db.session.rollback()
        return str(db.session.scalar(text(read)))

    assert post(app, "/form").text == "1"


def test_form_is_shown_again_after_a_rollback(app: Flask) -> None:
    @app.post("/form")
    @raft.atomic(**KEYED)
    def form() -> str:
        g.user.spent += 1
        db.session.rollback()
        count = db.session.scalar(select(func.count(Order.name)))
        db.session.commit()
        return f"{g.user.spent} {count}"

    assert [post(app, "/form").text, post(app, "/buy").status_code] == ["0 0", 201]


def test_form_can_be_shown_again_with_any_kind_of_query(app: Flask) -> None:
    reads: dict[str, Callable[[], object]] = {
        "text": lambda: db.session.scalar(text("SELECT count(*) FROM orders")),
        "comment": lambda: db.session.scalar(text("/* form */ SELECT count(*) FROM orders")),
        "with": lambda: db.session.scalar(text("WITH o AS (SELECT * FROM orders) SELECT count(*) FROM o")),
        "union": lambda: db.session.scalar(select(func.count(Order.name)).union(select(func.count(Order.name)))),
        "connection": lambda: db.session.connection().scalar(select(func.count(Order.name))),
    }

    @app.post("/form/<read>")
    @raft.atomic(**KEYED)
    def form(read: str) -> str:
        db.session.add(Order(name="tea"))
        db.session.flush()
        db.session.rollback()
        return str(reads[read]())

    assert [post(app, f"/form/{read}").text for read in reads] == ["0"] * len(reads)


@on_sqlite
def test_undone_step_needs_an_error_status(app: Flask, shop: Shop) -> None:
    @app.post("/<int:status>")
    @raft.atomic(**KEYED)
    def pay(status: int) -> Any:
        raft.session.step(charge, 950)
        db.session.rollback()
        with orm.Session(db.engine) as separate, separate.begin():
            separate.add(Order(name=f"failure {status}"))
        return "", status

    assert (post(app, "/402").status_code, shop.orders) == (402, ["failure 402"])
    with pytest.raises(LocalProtocolError, match=r"returned status 302.*the step"):
        post(app, "/302")
    assert paid() == []


@on_sqlite
def test_step_is_refused_after_an_undone_step(app: Flask) -> None:
    @app.post("/twice")
    @raft.atomic
    def twice() -> Any:
        raft.session.step(charge, 950)
        db.session.rollback()
        return raft.session.step(charge, 950)

    with pytest.raises(LocalProtocolError, match="cannot follow rollback"):
        post(app, "/twice")
    assert (len(provider.charges), paid()) == (1, [])


@on_postgresql
def test_order_does_not_commit_after_its_service_call_is_rolled_back(shop: Shop, make_app: Any) -> None:
    app = make_app(shop.engine_url, RAFTCOORD_URL=None, RAFTCOORD_BINDS={None: "orders"})
    service = make_app(shop.engine_url, "service", RAFTCOORD_URL=None, RAFTCOORD_BINDS={None: "payments"})
    service.post("/pay")(raft.atomic(join=True)(lambda: str(WRITES["object"]())))

    @app.post("/order")
    @raft.atomic
    def order() -> str:
        raft.session.http("payments", service.test_client().post, "/pay")
        db.session.rollback()
        db.session.add(Order(name="unpaid"))
        return ""

    with testing.cluster({"orders": shop.url, "payments": shop.url}) as cluster:
        for each, home in (app, "orders"), (service, "payments"):
            runtime.get_state(each).test_client = cluster.client(home=home)
        with pytest.raises(LocalProtocolError, match="discarded the call of payments"):
            post(app, "/order")
    assert shop.orders == []


@on_sqlite
def test_nested_context_is_refused_before_the_step_or_task(app: Flask, shop: Shop) -> None:
    @app.post("/<what>")
    @raft.atomic
    def order(what: str) -> str:
        with app.app_context():
            if what == "step":
                raft.session.step(charge, 950)
            elif what == "task":
                raft.after_commit(confirm, "tea")
            else:
                db.session.get_one(Buyer, 1)
        db.session.add(Order(name=what))
        return ""

    for path in "/step", "/task":
        with pytest.raises(LocalProtocolError, match="nested application context"):
            post(app, path)
    assert (post(app, "/read").status_code, shop.orders, provider.charges) == (200, ["read"], {})


@on_sqlite
def test_undo_inside_the_view_can_schedule_a_task(app: Flask) -> None:
    @app.post("/reserve")
    @raft.atomic
    def give_up() -> Any:
        raft.session.step(reserve)
        db.session.rollback()
        return "", 409

    assert (post(app, "/reserve").status_code, settle(app)) == (409, ["released"])


@pytest.mark.parametrize("what", ["task", "adopted task", "step", "message"])
def test_success_is_refused_if_no_commit_follows(app: Flask, what: str) -> None:
    operations: dict[str, Callable[[], object]] = {
        "task": WRITES["task"],
        "adopted task": lambda: raft.session.after_commit(confirm, "tea"),
        "step": lambda: raft.session.step(charge, 950),
        "message": lambda: raft.session.publish("orders", "key", {}),
    }

    @app.post("/<end>")
    def order(end: str) -> Any:
        db.session.commit()
        operations[what]()
        if end == "remove":
            db.session.remove()
        return "", 201

    for path in "/return", "/remove":
        with pytest.raises(LocalProtocolError, match=f"no commit followed .*{what.split()[-1]}"):
            post(app, path)
    assert (settle(app), paid()) == ([], [])


@on_postgresql
def test_success_is_sent_if_the_task_is_committed_or_rolled_back(app: Flask) -> None:
    def commit(response: Any) -> Any:
        db.session.commit()
        return response

    @app.post("/<end>")
    def order(end: str) -> Any:
        with suppress(IntegrityError), db.session.begin_nested():
            raft.after_commit(confirm, end)
            db.session.add_all([Buyer(id=2), Buyer(id=2)] if end == "savepoint" else [])
        if end == "hook":
            after_this_request(commit)
        elif end == "rollback":
            db.session.rollback()
        return "", 404 if end == "error" else 200

    assert [post(app, f"/{end}").status_code for end in ("hook", "rollback", "savepoint", "error")] == [200] * 3 + [404]
    assert settle(app) == ["hook"]


@on_postgresql
def test_view_does_not_commit_without_the_task_of_a_second_session(app: Flask, shop: Shop) -> None:
    @app.post("/order")
    @raft.atomic
    def order() -> str:
        with orm.Session(db.engine) as second:
            after_commit(raft.client, second, confirm, "tea")
        db.session.add(Order(name="tea"))
        return ""

    with pytest.raises(LocalProtocolError, match="no commit followed"):
        post(app, "/order")
    assert shop.orders == []


def test_raised_redirect_is_not_sent_for_a_lost_commit(app: Flask) -> None:
    @app.post("/<ending>")
    @raft.atomic
    def order(ending: str) -> Any:
        db.session.add(Order(name="tea"))
        if ending != "login":
            db.session.commit()
        if ending == "returned":
            return redirect("/receipt")
        abort(redirect("/receipt"))

    with pytest.raises(LocalProtocolError, match="Return the response"):
        post(app, "/raised")
    assert [post(app, path).status_code for path in ("/login", "/returned")] == [302, 302]
    with app.app_context():
        assert db.session.scalar(select(func.count()).select_from(Order)) == 1
