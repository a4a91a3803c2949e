"""``Session.http`` and ``Session.run_joined``, with a Flask-SQLAlchemy service."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import flask_sqlalchemy.session
import httpx
import pytest
import requests
from flask import Flask, Response, abort, after_this_request, request
from werkzeug.serving import make_server

from raftcoord import Aborted, Declined, LocalProtocolError, Refused
from raftcoord.integrations.http import NOT_COMMITTED, answer
from raftcoord.integrations.sqlalchemy import JoinTicket, Session, attach
from tests.client.txn.joined.orm import Recorded, Services, services, spend, started

__all__ = ["services", "started"]

BOTH = {"orders": 1, "stock": 1}
ALL = {**BOTH, "points": 1}


class FlaskSession(Session, flask_sqlalchemy.session.Session):
    pass


def sold_out() -> None:
    raise Refused("sold out")


def application(services: Services, name: str) -> Flask:
    app = Flask(name)
    app.config["SQLALCHEMY_DATABASE_URI"] = services.url(name)
    db = flask_sqlalchemy.SQLAlchemy(app, session_options={"class_": FlaskSession, "client": services.client})
    with app.app_context():
        services.callback(attach(db.engine, name).dispose)
    for error in (Refused, *NOT_COMMITTED):
        app.register_error_handler(error, answer)

    def nested(service: str) -> Any:
        return db.session().http(service, application(services, service).test_client().post, "/take").json

    endings = {
        "take": dict,
        "tuple": lambda: ({}, 409),
        "response": lambda: (Response(status=410), {"Why": "gone"}),
        "abort": lambda: abort(404),
        "refuse": sold_out,
        "crash": lambda: 1 / 0,
        "stream": lambda: Response(iter(())),
        "text-status": lambda: ({}, "409 CONFLICT"),
        "nested": lambda: nested("points"),
        "outage": lambda: db.session().http("points", lambda headers: Response(status=502)),
        "cycle": lambda: nested("stock"),
    }

    def take_items(session: Session) -> Any:
        spend(db.session)
        db.session.commit()
        return endings[request.path[1:]]()

    @app.post("/<how>")
    def take(how: str) -> Any:
        ticket = JoinTicket(request.headers)
        after_this_request(ticket.add_receipt)
        return db.session().run_joined(take_items, ticket)

    @app.post("/redirect/<int:writes>")
    def redirect(writes: int) -> Any:
        ticket = JoinTicket(request.headers)
        after_this_request(ticket.add_receipt)
        return db.session().run_joined(lambda session: (str(writes and spend(session)), 302), ticket)

    @app.post("/mistake/<what>")
    def mistake(what: str) -> Any:
        ticket = JoinTicket(request.headers)
        if what != "no-receipt":
            after_this_request(ticket.add_receipt)
        account = spend(db.session) if what == "no-run" else db.session().run_joined(spend, ticket)
        if what == "twice":
            db.session().run_joined(spend, ticket)
        if what == "late-write":
            account.amount = 0
            db.session.commit()
        return {"left": account.amount}

    return app


@pytest.fixture
def post(services: Services) -> Recorded:
    return Recorded(application(services, "stock").test_client().post)


@pytest.fixture
def url(services: Services) -> Iterator[str]:
    server = make_server("127.0.0.1", 0, application(services, "stock"))
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    yield f"http://127.0.0.1:{server.port}"
    server.shutdown()
    thread.join()


@pytest.mark.parametrize("library", [requests, httpx])
def test_nested_services_commit_with_the_session(services: Services, url: str, library: Any) -> None:
    with services.order() as order:
        assert order.http("stock", library.post, f"{url}/nested", json={}).json() == {}
    assert services.spent() == ALL


def test_caller_continues_after_each_kind_of_refusal(services: Services, post: Recorded) -> None:
    with services.order() as order:
        for path, status in {
            "/tuple": 409,
            "/text-status": 409,
            "/response": 410,
            "/abort": 404,
            "/refuse": 409,
        }.items():
            with pytest.raises(Declined), order.begin_nested():
                order.http("stock", post, path)
            assert post.result == (status, "declined")
        with order.begin_nested():
            assert order.http("stock", post, "/mistake/none").json == {"left": 99}
        order.begin_nested().rollback()
    assert (post("/take", {}).status_code, services.spent()) == (403, BOTH)


@pytest.mark.parametrize(
    "path",
    ["crash", "stream", "mistake/no-receipt", "mistake/no-run", "mistake/twice", "mistake/late-write"],
)
def test_service_errors_abort_caller(services: Services, post: Recorded, path: str) -> None:
    with pytest.raises(Aborted), services.order() as order, suppress(Aborted):
        order.http("stock", post, f"/{path}")
    assert services.spent() == {}
    assert path != "crash" or post.result == (500, "failed")


def test_redirect_is_success_only_after_a_write(services: Services, post: Recorded) -> None:
    with pytest.raises(Aborted, match="redirected"), services.order() as order:
        order.http("stock", post, "/redirect/0")
    with services.order() as order:
        assert order.http("stock", post, "/redirect/1").status_code == 302
    assert services.spent() == BOTH


def test_nested_outage_is_temporary(services: Services, post: Recorded) -> None:
    with pytest.raises(Aborted) as raised, services.order() as order:
        order.http("stock", post, "/outage")
    assert (answer(raised.value)[1], post.result, services.spent()) == (503, (503, "unconfirmed"), {})


@pytest.mark.parametrize("owner", ["session", "connection", "unused session"])
def test_savepoint_rollback_after_http_call_aborts(services: Services, post: Recorded, owner: str) -> None:
    with services.orders() as order:
        if owner != "unused session":
            spend(order)
        savepoint = (order.connection() if owner == "connection" else order).begin_nested()
        order.http("stock", post, "/take")
        savepoint.rollback()
        with pytest.raises(Aborted, match="savepoint"):
            order.commit()
    assert services.spent() == {}


@pytest.mark.parametrize("writes_first", [True, False])
def test_single_postgresql_engine_commits_with_the_service(services: Services, writes_first: bool) -> None:
    post = application(services, "points").test_client().post
    with services.sessions("stock").begin() as session:
        if writes_first:
            spend(session)
        session.http("points", post, "/take")
        spend(session)
    assert services.spent() == {"stock": 1 + writes_first, "points": 1}


def test_service_cannot_rejoin_caller_database(services: Services) -> None:
    with services.sessions("stock")() as session:
        spend(session)
        with pytest.raises(Aborted, match="cannot take part"):
            session.http("points", application(services, "points").test_client().post, "/cycle")
    assert services.spent() == {}


@pytest.mark.parametrize("library", ["requests", "httpx"])
def test_async_session_calls_services_concurrently(services: Services, url: str, library: str) -> None:
    async def run() -> None:
        async with services.cluster.async_client() as client, httpx.AsyncClient() as web:
            orders, points = (services.async_sessions(name, "aiosqlite", client) for name in ("orders", "points"))

            async def add_points(headers: dict[str, str]) -> Any:
                await asyncio.wait([taking])
                async with points() as session:
                    await session.run_joined(lambda each: each.run_sync(spend), ticket := JoinTicket(headers))
                return SimpleNamespace(status_code=200, headers=ticket.receipt(200))

            async with orders.begin() as order, asyncio.TaskGroup() as group:
                group.create_task(order.http("points", add_points))
                send = web.post if library == "httpx" else requests.post
                taking = group.create_task(order.http("stock", send, f"{url}/take"))
                await order.run_sync(spend)

            async def cancelled(headers: dict[str, str]) -> None:
                await web.post(f"{url}/take", headers=headers)
                calling.cancel()
                await asyncio.Event().wait()

            async with orders() as order:
                await order.run_sync(spend)
                await asyncio.wait([calling := asyncio.create_task(order.http("stock", cancelled))])
                with pytest.raises(Aborted):
                    await order.commit()
            for each in orders, points:
                await each.kw["bind"].dispose()

    asyncio.run(run())
    assert services.spent() == ALL


def test_raw_header_is_rejected_as_ticket(services: Services) -> None:
    with pytest.raises(LocalProtocolError, match="headers"):
        JoinTicket("1.abc")
    with pytest.raises(LocalProtocolError, match="JoinTicket"):
        services.orders().run_joined(spend, "1.abc")
