"""Tests of what surrounds a decorated view: decorators, callers, error responses and retries. It runs like suite.py."""

import functools
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import ninja
import pytest
from asgiref.sync import sync_to_async
from django.contrib.auth.decorators import login_required
from django.contrib.auth.models import Permission, User
from django.db import IntegrityError, connection, transaction
from django.http import HttpResponse
from django.test import Client
from rest_framework.decorators import api_view
from rest_framework.response import Response
from shop.models import Order
from test_adoption import EITHER, atomic_requests, items, ninja_urls, run_sql, serve  # noqa: F401
from test_suite import COMMITS, KEY, either, provider  # noqa: F401

from raftcoord import Refused, Unavailable
from raftcoord.django import atomic, form_key, tx
from tests.steps import provider as providers
from tests.steps.provider import charge

pytestmark = pytest.mark.urls("test_adoption")


def write(name: str | None) -> None:
    Order.objects.create(item=name)


def read_tenant() -> str:
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_setting('app.tenant', true)")
        return cursor.fetchone()[0] or "unset"


# -- decorators above @atomic -----------------------------------------------------------------------------------------

REFUSED_TWICE: Final = "LocalProtocolError LocalProtocolError: "
SHAPES: Final = {
    "spend atomic buy": "200: credit order",
    "spend atomic pay": "200: credit order paid",
    "spend atomic fail": "KeyError: ",
    "exempt spend atomic fail": "KeyError: credit",
    "spend refund atomic fail": "402: credit refund",
    "spend atomic cancel": "200: credit",
    "spend atomic swallow": "Aborted: ",
    "reject spend atomic pay": "KeyError: ",
    "spend atomic sold_out": "409: credit",
    "spend lenient sold_out": "409: credit order paid",
    "spend flat cancel": "200: ",
    "spend flat sold_out": "409: ",
    "atomic coroutine buy": "200: order",
    "read attempts flaky": "200: order",
    "read key buy": "200 200: order",
    "read refund key fail": "402 402: refund refund",
    "exempt spend key buy": "200 200: credit credit order",
    "exempt spend key sold_out": "409 409: credit credit",
    "key spend buy": "200 200: credit order",
    "settle key buy": "200 200: order settled settled",
    "spend key buy": REFUSED_TWICE,
    "spend key sold_out": REFUSED_TWICE,
    "spend refund key fail": REFUSED_TWICE,
    "spend attempts flaky": "LocalProtocolError: ",
    "repeat key fail": "KeyError KeyError: ",
}
"""A shape names the decorators from the top, and then the view. Its result lists the responses and the effects."""

TENANT_SHAPES: Final = {
    "tenant atomic bill": "200: north",
    "tenant audit atomic buy": "200: north order",
    "key tenant audit bill": "200 200: north north",
    "tenant key bill": REFUSED_TWICE,
    "function key bill": REFUSED_TWICE,
    "stable key bill": REFUSED_TWICE,
}
"""The shapes that need PostgreSQL."""


def create_view(name: str) -> Any:
    calls = []

    def view(request: Any) -> Any:
        calls.append(request)
        write(read_tenant() if name == "bill" else "order")
        match name:
            case "pay" | "sold_out":
                tx.step(charge, "visa", 500)
            case "fail":
                raise KeyError
            case "flaky" if len(calls) == 1:
                raise Unavailable("try again")
            case "cancel":
                transaction.set_rollback(True)
            case "swallow":
                with suppress(IntegrityError):
                    write(None)
        return HttpResponse(status=409 if name == "sold_out" else 200)

    return view


def run_decorator(name: str, view: Callable[[], Any]) -> Any:
    match name:
        case "read":
            items()
        case "spend":
            write("credit")
        case "tenant":
            run_sql("SET LOCAL app.tenant = north")
        case "function":
            run_sql("SELECT * FROM select_south()")
        case "stable":
            run_sql("SELECT select_east()")
        case "settle" | "audit":
            response = view()
            write("settled" if name == "settle" else read_tenant())
            return response
        case "reject":
            raise KeyError(view())
        case "repeat":
            with suppress(KeyError):
                return view()
        case "refund":
            with suppress(KeyError):
                return view()
            write("refund")
            return HttpResponse(status=402)
    return view()


def decorate(view: Any, name: str) -> Any:
    async def coroutine(request: Any) -> Any:
        return await sync_to_async(view)(request)

    options: dict[str, Any] = {
        "atomic": {},
        "attempts": {"attempts": 2},
        "key": {"key": KEY},
        "lenient": {"rollback_statuses": ()},
        "flat": {"savepoint": False},
    }
    if name in options:
        return atomic(timeout=60, **options[name])(view)
    if name == "exempt":
        return transaction.non_atomic_requests(view)
    wrapper = coroutine if name == "coroutine" else lambda request: run_decorator(name, lambda: view(request))
    return functools.wraps(view)(wrapper)


def run_shape(shape: str) -> str:
    *names, last = shape.split()
    send = serve(functools.reduce(decorate, reversed(names), create_view(last)))
    Order.objects.all().delete()
    paid_before = len(providers.current.paid)

    def respond() -> str:
        try:
            return str(send(shape).status_code)
        except Exception as error:
            return type(error).__name__

    responses = [respond() for _ in range(2 if "key" in names else 1)]
    effects = items() + ["paid"] * (len(providers.current.paid) - paid_before)
    return f"{' '.join(responses)}: {' '.join(effects)}"


@EITHER
@pytest.mark.usefixtures("atomic_requests")
def test_decorators_stay_in_the_transaction_of_the_request() -> None:
    shapes = dict(SHAPES)
    if connection.vendor == "postgresql":
        run_sql(
            "CREATE OR REPLACE FUNCTION select_south() RETURNS text LANGUAGE sql "
            "AS $$SELECT set_config('app.tenant', 'south', true)$$; "
            "CREATE OR REPLACE FUNCTION select_east() RETURNS text STABLE LANGUAGE sql "
            "AS $$SELECT set_config('app.tenant', 'east', true)$$"
        )
        shapes |= TENANT_SHAPES
    if connection.in_atomic_block:  # a TestCase has no retries
        shapes = {shape: result for shape, result in shapes.items() if "attempts" not in shape}
    assert {shape: run_shape(shape) for shape in shapes} == shapes


# -- callers that Django has not identified ---------------------------------------------------------------------------


NUMBERED: Final = {KEY: "order-1"}


def sell_voucher(request: Any) -> Any:
    write(request.headers["Customer"])
    return HttpResponse(request.headers["Customer"])


@EITHER
def test_unidentified_caller_needs_uuid_or_scope() -> None:
    keyed = atomic(key=KEY)
    for view in (keyed(sell_voucher), keyed(api_view(["POST"])(sell_voucher)), atomic(key=lambda _: 1)(sell_voucher)):
        for key in ("order-1", "00000000-0000-0000-0000-000000000000"):
            refused = serve(view)(Customer="a", Authorization="gateway", **{KEY: key})
            assert (refused.status_code, "UUID" in refused.json()["error"], items()) == (400, True, [])
    send = serve(keyed(sell_voucher))
    assert [send(Customer="a", Traceparent=each).content for each in "12"] == [b"a", b"a"]
    send = serve(atomic(key=KEY, scope=lambda request: request.headers["Customer"])(sell_voucher))
    assert [send(Customer=each, **NUMBERED).content for each in "bcb"] == [b"b", b"c", b"b"]
    serve(atomic(key=form_key)(sell_voucher))
    assert Client().post("/", {"idempotency_key": "k"}, headers={"Customer": "d"}).content == b"d"
    assert items() == ["a", "b", "c", "d"]


@COMMITS
def test_key_stored_without_scope_does_not_run_again(raftcoord_django: Any) -> None:
    assert serve(atomic(key=KEY, scope=lambda _: None)(sell_voucher))(Customer="a", **NUMBERED).content == b"a"
    assert serve(atomic(key=KEY)(sell_voucher))(Customer="a", **NUMBERED)["Idempotent-Replayed"] == "true"
    send = serve(atomic(key=KEY, scope=lambda request: request.headers["Customer"])(sell_voucher))
    assert [send(Customer=each, **NUMBERED).status_code for each in "ab"] == [422, 422]
    assert "already done" in send(Customer="a", **NUMBERED).json()["error"]
    assert (send(body="[2]", Customer="b", **NUMBERED).content, items()) == (b"b", ["a", "b"])


# -- error responses without a key ------------------------------------------------------------------------------------


@EITHER
def test_error_response_undoes_successful_step() -> None:
    def sold_out(respond: Callable[[], Any]) -> Any:
        def view(request):
            write(tx.step(charge, "visa", 500))
            return respond()

        return view

    async def asynchronous(request: Any) -> Any:
        return await sync_to_async(plain)(request)

    plain, statuses = sold_out(lambda: HttpResponse(status=409)), {"response": {200: str, 409: str}}
    for view in (
        atomic(plain),
        atomic(render_error=lambda *_: None)(plain),
        atomic(asynchronous),
        api_view(["POST"])(atomic(sold_out(lambda: Response(status=409)))),
        ninja_urls(atomic(sold_out(lambda: ninja.Status(409, "sold out"))), **statuses),
        ninja_urls(atomic(sold_out(lambda: (409, "sold out"))), **statuses),
    ):
        assert (serve(view)().status_code, items(), providers.current.paid) == (409, [], [])
    assert serve(ninja_urls(atomic(sold_out(lambda: "sold")), **statuses))().status_code == 200
    assert (len(items()), providers.current.paid) == (1, [500])


@EITHER
def test_error_response_keeps_rows_if_no_step_would_be_kept() -> None:
    @atomic
    def view(request: Any) -> Any:
        with suppress(Refused):
            tx.step(charge, "declined", 500)
        for savepoint in (atomic(), transaction.atomic()):
            with suppress(KeyError), savepoint:
                raise KeyError(tx.step(charge, "visa", 500))
        write("failure")
        return HttpResponse(status=402)

    assert (serve(view)().status_code, items(), providers.current.paid) == (402, ["failure"], [])


# -- retries ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def browser(raftcoord_django: Any, settings: Any) -> Any:
    """A client that is logged in, and has a cart in its session."""
    settings.MIDDLEWARE = [
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ]
    client = Client()
    client.force_login(User.objects.create(username="ann"))
    session = client.session
    session["cart"] = ["tea"]
    session.save()
    return client


def fail_every_first_attempt(calls: list[Any]) -> None:
    calls.append(None)
    if len(calls) % 2:
        raise Unavailable("try again")


@COMMITS
def test_retry_does_not_repeat_changes_to_user_and_session(browser: Any) -> None:
    calls: list[Any] = []

    def debit(request: Any, user: Any) -> Any:
        user.last_name += "x"
        user.save()
        cart = request.session["cart"]
        cart.append("cup")
        request.session.modified = True
        fail_every_first_attempt(calls)
        return HttpResponse(f"{len(user.last_name)} {len(cart) - 1}")

    async def asynchronous(request: Any) -> Any:
        return await sync_to_async(debit)(request, await request.auser())

    retried = atomic(attempts=2, timeout=60)
    view = retried(lambda request: debit(request, request.user))
    views = [
        view,
        login_required(view),
        retried(asynchronous),
        login_required(retried(asynchronous)),
        api_view(["POST"])(view),
        retried(api_view(["POST"])(view.__wrapped__)),
        lambda request: retried(debit)(request, User.objects.get()),
    ]
    for count, each in enumerate(views, 1):
        serve(each)
        assert browser.post("/").content.decode() == f"{count} {count}"


@COMMITS
def test_retry_keeps_what_decorator_loaded(browser: Any) -> None:
    calls: list[Any] = []

    @atomic(attempts=2, timeout=60)
    def view(request: Any) -> Any:
        request.user.plan.content_type.model += "!"
        fail_every_first_attempt(calls)
        return HttpResponse(request.user.plan.content_type.model)

    def with_plan(request: Any) -> Any:
        request.user.plan = Permission.objects.select_related("content_type").get(codename="add_user")
        return view(request)

    serve(with_plan)
    assert browser.post("/").content == b"user!"


@COMMITS
def test_view_is_not_retried_after_checked_user_has_changed(browser: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another request changes the user during each backoff."""
    monkeypatch.setattr("raftcoord.client.txn.retry.sleep", lambda _: User.objects.update(last_name="changed"))
    calls: list[Any] = []

    @atomic(key=KEY, attempts=2, timeout=60)
    def view(request: Any) -> Any:
        response = HttpResponse(request.user.last_name)
        fail_every_first_attempt(calls)
        return response

    serve(login_required(view))
    assert (browser.post("/", headers={KEY: "1"}).status_code, len(calls)) == (503, 1)
    assert browser.post("/", headers={KEY: "1"}).content == b"changed"
    User.objects.update(last_name="")
    serve(view)  # nothing has checked the user, so it is reloaded
    assert (browser.post("/", headers={KEY: "2"}).content, len(calls)) == (b"changed", 4)


@COMMITS
def test_refused_retry_names_the_field_that_a_decorator_has_written(browser: Any) -> None:
    calls: list[Any] = []

    @atomic(attempts=2, timeout=60)
    def view(request: Any) -> Any:
        fail_every_first_attempt(calls)
        return HttpResponse()

    def record_visit(request: Any, *, sets_attribute: bool) -> Any:
        User.objects.filter(pk=request.user.pk).update(last_name=f"visit {len(calls)}")
        if sets_attribute:
            request.user.last_name = f"visit {len(calls)}"
        return view(request)

    serve(lambda request: record_visit(request, sets_attribute=True))
    assert browser.post("/").status_code == 200
    serve(lambda request: record_visit(request, sets_attribute=False))
    with pytest.raises(Unavailable, match=r"User\.last_name.*both the object and its row"):
        browser.post("/")


@COMMITS
def test_view_is_not_retried_without_settings_of_its_connection(raftcoord_django: Any) -> None:
    calls: list[Any] = []

    @atomic("default", key=KEY, attempts=2, timeout=60)
    def view(request: Any) -> Any:
        calls.append(None)
        if len(calls) % 2:
            run_sql("SELECT pg_terminate_backend(pg_backend_pid())")
        write(read_tenant())
        return HttpResponse()

    def with_tenant(request: Any) -> Any:
        run_sql("SET app.tenant = north")
        return view(request)

    if connection.vendor != "postgresql":
        pytest.skip("the test uses PostgreSQL's functions")
    send = serve(with_tenant)
    assert ([send().status_code for _ in range(2)], items()) == ([503, 200], ["north"])
    connection.close()
    assert (serve(view)("other").status_code, len(calls)) == (200, 4)
