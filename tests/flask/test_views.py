"""Ordinary Flask code in views with ``raft.atomic``."""

import io
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from flask import Flask, abort, copy_current_request_context, flash, g, render_template_string, request, session
from flask.views import MethodView
from sqlalchemy import event, text
from sqlalchemy.exc import IntegrityError, InvalidRequestError

from raftcoord import Aborted, LocalProtocolError, Refused
from raftcoord.flask import form_key, testing
from raftcoord.integrations.sqlalchemy import Session
from tests.client.no_nodes.shop import Shop, charge, provider
from tests.databases.banks import new_database
from tests.flask.site import KEYED, Buyer, Order, buy, db, post, raft
from tests.support.until import until

on_postgresql = pytest.mark.parametrize("shop", ["postgresql"], indirect=True)
on_sqlite = pytest.mark.parametrize("shop", ["sqlite"], indirect=True)


def paid() -> list[str]:
    return sorted(provider.charges.keys() - set(provider.refunds))


def test_key_commits_once_with_the_work_of_hooks(app: Flask, shop: Shop) -> None:
    class View(MethodView):
        @raft.atomic(**KEYED)
        async def post(self) -> Any:
            return buy()

    app.add_url_rule("/class", view_func=View.as_view("class"))
    first, again = (post(app, "/class?early") for _ in range(2))
    assert (first.status_code, again.json, again.headers["Idempotent-Replayed"]) == (201, {"spent": 1}, "true")
    assert post(app, "/class?early", json=[1]).status_code == 422
    assert post(app, "/buy", key="").status_code == 400
    assert post(app, "/buy", user="2").json == {"spent": 2}
    with app.app_context():
        raft.settle()
    assert shop.orders == [*paid(), "early"] == [*sorted(provider.mails), "early"]


def test_failed_view_is_refunded_and_stores_no_key(app: Flask, shop: Shop) -> None:
    @app.post("/<how>")
    @raft.atomic(**KEYED, render_error=lambda _, failure: ("sold out", failure.status))
    def fail(how: str) -> Any:
        buy()
        if how == "form":
            db.session.rollback()
            return f"spent {g.user.spent}", 402
        db.session.commit()
        if how == "refuse":
            raise Refused("no")
        return abort(404) if how == "abort" else ("gone", 410)

    for how, status, body in ("form", 402, "spent 0"), ("refuse", 409, "sold"), ("abort", 404, ""), ("other", 410, ""):
        response = post(app, f"/{how}?early")
        assert (response.status_code, body in response.text, paid(), shop.orders) == (status, True, [], [])
    assert (post(app, "/buy").json, len(provider.charges)) == ({"spent": 1}, 5)


@on_postgresql
def test_double_click_on_form_orders_once(app: Flask, shop: Shop) -> None:
    both = threading.Barrier(2)

    @app.route("/form", methods=["GET", "POST"])
    @raft.atomic(key=form_key, scope=lambda: both.wait(30) * 0)
    def form() -> Any:
        return render_template_string("{{ idempotency_key() }}") if request.method == "GET" else buy()

    fields = dict(re.findall('name="(.*)" value="(.*)"', app.test_client().get("/form").text))
    with ThreadPoolExecutor(2) as pool:
        for name, status in ("csrf_token", 201), ("item", 422):
            clicks = [pool.submit(post, app, "/form", data={**fields, name: each}) for each in "ab"]
            assert [each.result().status_code for each in clicks] == [status] * 2
    assert post(app, "/form").status_code == 400
    assert shop.orders == paid() == ["charge-1"]


@on_postgresql
@pytest.mark.parametrize("is_upload", [True, False])
def test_retry_gets_the_same_body_and_cookie_session(app: Flask, shop: Shop, is_upload: bool) -> None:
    seen = []

    @app.post("/retry")
    @raft.atomic(**KEYED, attempts=2, isolation_level="SERIALIZABLE")
    def retry() -> Any:
        seen.append((session.pop("cart"), (request.files["f"] if is_upload else request.stream).read()))
        flash("paid")
        response = buy()
        if len(seen) < 4:
            db.session.execute(text("DO $$ BEGIN RAISE serialization_failure; END $$"))
        return response

    with (browser := app.test_client()).session_transaction() as cookie:
        cookie["cart"] = "tea"
    for status in 503, 201:
        data = {"f": (io.BytesIO(b"x"), "f")} if is_upload else b"x"
        assert browser.post("/retry", data=data, headers={"Idempotency-Key": "k"}).status_code == status
    with browser.session_transaction() as cookie:
        assert dict(cookie) == {"_flashes": [("message", "paid")]}
    assert (seen, shop.orders) == ([("tea", b"x")] * 4, paid())


@on_postgresql
def test_replica_stays_outside_the_transaction(shop: Shop, make_app: Any) -> None:
    app = make_app(shop.engine_url, SQLALCHEMY_BINDS={"replica": shop.engine_url}, RAFTCOORD_BINDS={None: "orders"})

    @app.post("/read")
    @raft.atomic
    def read() -> str:
        with ThreadPoolExecutor() as pool:  # the end of this copy must not release the view's session
            pool.submit(copy_current_request_context(lambda: None)).result()
        buy()
        db.session.flush()
        return str(db.session.scalar(db.select(Order), bind_arguments={"bind": db.engines["replica"]}))

    assert (post(app, "/read").text, shop.orders) == ("None", ["charge-1"])


@on_postgresql
def test_binds_and_joined_view_commit_together(shop: Shop, make_app: Any, postgresql: Any) -> None:
    stock = Shop(postgresql.create_database(new_database()))
    stock.query("CREATE TABLE orders (name text)")
    binds = {"SQLALCHEMY_BINDS": {"stock": stock.engine_url}, "RAFTCOORD_BINDS": {None: "orders", "stock": "stock"}}
    app = make_app(shop.engine_url, RAFTCOORD_URL=None, **binds)
    app.before_request(lambda: abort(401) if "stranger" in request.args else None)

    def write() -> str:
        for each in db.engines.values():
            db.session.execute(text("INSERT INTO orders VALUES ('tea')"), bind_arguments={"bind": each})
        db.session.commit()
        return ""

    for name, view in {"both": raft.atomic(write), "join": raft.atomic(join=True)(write), "plain": write}.items():
        app.post(f"/{name}", endpoint=name)(view)
    with testing.cluster(app) as cluster:
        cluster.fail_next("before-decision")
        assert [post(app, each).status_code for each in ("/both", "/both", "/join", "/plain")] == [503, 200, 403, 200]
        client, send = cluster.client(), app.test_client().post
        with pytest.raises(Aborted, match="cannot take part"):
            client.run(lambda tx: tx.http("orders", send, "/join?stranger"), timeout=60)
        with pytest.raises(ZeroDivisionError):
            client.run(lambda tx: tx.http("orders", send, "/join").status_code / 0, timeout=60)
        client.run(lambda tx: tx.http("orders", send, "/join"), timeout=60)
        cluster.settle()
        until(lambda: shop.orders == stock.orders == ["tea"] * 3)


def test_session_is_plain_again_in_a_held_context(app: Flask, raftcoord_flask: Any) -> None:
    with app.app_context():
        user = db.session.get(Buyer, 1)
        assert [post(app, "/buy", key).status_code for key in "aab"] == [201] * 3
        assert (user.spent, isinstance(db.session(), Session)) == (2, False)
        raftcoord_flask.settle()
    assert len(provider.mails) == 2


@on_postgresql
@pytest.mark.slow("it crashes a checkout at each point")
def test_checkout_survives_crashes(app: Flask, shop: Shop, raftcoord_flask: Any) -> None:
    def setup() -> None:
        provider.reset()
        shop.query("DELETE FROM orders")

    def check() -> None:
        assert shop.orders == paid() == provider.mails
        assert len(paid()) <= 1

    assert len(raftcoord_flask.crash_test(lambda key: post(app, "/buy", key), check, setup=setup)) > 10


@on_sqlite
def test_unsafe_request_is_refused(app: Flask, shop: Shop) -> None:
    app.post("/nested", endpoint="nested")(raft.atomic(raft.atomic(buy)))
    app.post("/stream")(raft.atomic(**KEYED)(lambda: iter([str(buy())])))
    app.before_request(lambda: request.stream.read() and None if request.path == "/buy" else None)
    for path, message in {"/nested": "inside @atomic", "/stream": "streaming", "/buy": "consumed"}.items():
        with pytest.raises(LocalProtocolError, match=message):
            post(app, path, json=[1])
    assert shop.orders == paid() == []


@pytest.mark.parametrize(
    "options",
    [
        {"key": "K"},
        {"scope": "user"},
        {"key": 1, "scope": None},
        {"key": "K", "scope": lambda request: 1},
        {"join": True, "attempts": 2},
        {"timeout": -1},
    ],
)
def test_invalid_option_is_refused(options: dict[str, Any]) -> None:
    with pytest.raises(LocalProtocolError):
        raft.atomic(**options)


def test_commit_listener_reads_what_the_view_committed(app: Flask, shop: Shop) -> None:
    seen = []

    @app.post("/listen")
    @raft.atomic
    def listen() -> str:
        event.listen(db.session(), "after_commit", lambda _: seen.append(g.user.spent))
        g.user.spent = 1
        db.session.commit()
        db.session.commit()
        return ""

    @app.after_request
    def read_again(response: Any) -> Any:
        shop.query("UPDATE buyer SET spent = 2")
        seen.append(g.user.spent)
        shop.query("UPDATE buyer SET spent = 3")  # that read has not locked SQLite's file
        return response

    assert (post(app, "/listen").status_code, seen) == (200, [1, 2])


@on_sqlite
def test_loaded_objects_can_be_read_after_the_request(app: Flask) -> None:
    def export() -> Any:
        return (str(each.id) for each in raft.session.query(Buyer).all())

    app.post("/decorated", endpoint="decorated")(raft.atomic(export))
    app.post("/plain")(export)
    assert [post(app, path).text for path in ("/decorated", "/plain")] == ["1", "1"]


def test_caught_failure_of_commit_counts_as_rollback(app: Flask, shop: Shop) -> None:
    @app.post("/taken")
    @raft.atomic(**KEYED, rollback_statuses=())
    def taken() -> Any:
        buy()
        db.session.add_all([Buyer(id=2), Buyer(id=2)])
        with pytest.raises(IntegrityError):
            db.session.commit()
        return "the name is taken", 409

    assert (post(app, "/taken").text, paid(), shop.orders) == ("the name is taken", [], [])
    assert post(app, "/buy").status_code == 201


@on_sqlite
def test_step_is_refused_after_the_keyed_session_is_removed(app: Flask) -> None:
    @app.post("/remove")
    @raft.atomic(**KEYED)
    def remove() -> Any:
        db.session.remove()
        raft.session.step(charge, 950)
        db.session.commit()
        return ""

    with pytest.raises(LocalProtocolError, match="cannot follow rollback"):
        post(app, "/remove")
    assert not provider.charges


@pytest.mark.parametrize("actions", ["a", "a commit", "a commit b", "a commit b commit"])
def test_listener_before_commit_finds_the_pending_objects(app: Flask, shop: Shop, actions: str) -> None:
    seen, orders = [], {name: Order(name=name) for name in "ab"}

    @app.post("/index")
    @raft.atomic(**KEYED)
    def index() -> Any:
        event.listen(db.session(), "before_commit", lambda own: seen.append([each.name for each in own.new]))
        for each in actions.split():
            db.session.add(orders[each]) if each in orders else db.session.commit()
        return orders["a"].name if actions.endswith("commit") else ""

    assert post(app, "/index").status_code == 200
    assert seen == [[name] for name in shop.orders] == [[each] for each in actions.split() if each in orders]


@on_sqlite
def test_redirect_commits(app: Flask, shop: Shop) -> None:
    app.post("/redirect")(raft.atomic(lambda: (str(buy()), 302)))
    assert (post(app, "/redirect").status_code, shop.orders, paid()) == (302, ["charge-1"], ["charge-1"])


@on_sqlite
def test_error_of_begin_names_begin_nested(app: Flask) -> None:
    app.post("/begin")(raft.atomic(lambda: db.session.begin()))
    with pytest.raises(InvalidRequestError, match="begin_nested"):
        post(app, "/begin")
