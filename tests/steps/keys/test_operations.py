"""A key belongs to one operation: a function's name, or the ``operation`` argument."""

import re
import sys
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any

import pytest

from raftcoord import KeyReused, LocalProtocolError, transactional
from tests.steps.engines import async_sessions_of, sessions_of
from tests.steps.shop import EACH, Shop

SQLITE = pytest.mark.parametrize("driver", ["sqlite3"], indirect=True)


def pay(tx: Any, order: int = 1) -> str:
    return "paid"


def cancel(tx: Any, order: int = 1) -> str:
    return "cancelled"


def echo(tx: Any, text: str) -> str:
    return text


def wrap_without_name(function: Callable[[Any], str]) -> Callable[[Any], str]:
    def wrapper(tx: Any) -> str:
        return function(tx)

    return wrapper


def wrap_method(method: Callable[[Any, Any], str]) -> Callable[[Any, Any], str]:
    def wrapper(self: Any, tx: Any) -> str:
        return method(self, tx)

    return wrapper


def make_transition(state: str) -> Callable[[Any], str]:
    def transition(tx: Any) -> str:
        return state

    return transition


def make_decorated(state: str) -> Any:
    @transactional(key=str)
    def transition(tx: Any, order: int) -> str:
        return state

    return transition


mark_paid, mark_cancelled = make_transition("paid"), make_transition("cancelled")
pay_order, cancel_order = make_decorated("paid"), make_decorated("cancelled")
wrapped_pay, wrapped_cancel = wrap_without_name(pay), wrap_without_name(cancel)


class Orders:
    def pay(self, tx: Any) -> str:
        return "paid"

    def cancel(self, tx: Any) -> str:
        return "cancelled"

    wrapped_pay = wrap_method(pay)
    wrapped_cancel = wrap_method(cancel)


class Command:
    state = "paid"

    def execute(self, tx: Any) -> str:
        return self.state

    @classmethod
    def create_and_execute(cls, tx: Any) -> str:
        return cls().execute(tx)

    def __call__(self, tx: Any) -> str:
        return self.state


class Cancellation(Command):
    state = "cancelled"


def apply(action: Callable[[Any], str], tx: Any) -> str:
    return action(tx)


def make_local_pair() -> tuple[Any, Any]:
    def pay(tx: Any) -> str:
        return "paid"

    def cancel(tx: Any) -> str:
        return "cancelled"

    return pay, cancel


PAIRS: dict[str, tuple[Any, ...]] = {
    "functions": (pay, cancel),
    "local functions": make_local_pair(),
    "partials": (partial(pay, order=1), partial(cancel, order=1)),
    "methods": (Orders().pay, Orders().cancel),
    "callable objects": (Command(), Cancellation()),
    "unnamed wrappers": (wrapped_pay, wrapped_cancel),
    "two unnamed wrappers": (wrap_without_name(wrapped_pay), wrap_without_name(wrapped_cancel)),
    "inherited methods": (Command().execute, Cancellation().execute),
    "inherited class methods": (Command.create_and_execute, Cancellation.create_and_execute),
    "methods with unnamed wrappers": (Orders().wrapped_pay, Orders().wrapped_cancel),
    "partials of one function": (partial(apply, pay), partial(apply, cancel)),
    "partials of local functions": tuple(partial(apply, each) for each in make_local_pair()),
}
ANONYMOUS_PAIRS: dict[str, tuple[Any, ...]] = {
    "lambdas": (lambda tx: pay(tx, 1), lambda tx: cancel(tx, 1)),
    "lambdas with constants": (lambda tx: echo(tx, "paid"), lambda tx: echo(tx, "cancelled")),
    "lambdas with generators": (lambda tx: min(pay(tx) for _ in "a"), lambda tx: min(cancel(tx) for _ in "a")),
    "partials of lambdas": (partial(lambda tx: pay(tx)), partial(lambda tx: cancel(tx))),
    "wrapped lambdas": (wrap_without_name(lambda tx: pay(tx)), wrap_without_name(lambda tx: cancel(tx))),
    "factory": (mark_paid, mark_cancelled),
    "new functions of that factory": (make_transition("paid"), make_transition("cancelled")),
    "partials of that factory": (partial(mark_paid), partial(mark_cancelled)),
}
SIMILAR_LAMBDAS: tuple[Any, ...] = (lambda tx: pay(tx, len("back")), lambda tx: tx)
"""They have more and fewer names than the first of the pair "lambdas"."""
RECORDED = {
    "functions": "pay",
    "local functions": "make_local_pair.<locals>.pay with 3833238a",
    "partials": "pay",
    "methods": "Orders.pay with - Orders",
    "callable objects": "Command",
    "unnamed wrappers": "wrap_without_name.<locals>.wrapper with 3833238a pay",
    "two unnamed wrappers": "wrap_without_name.<locals>.wrapper with 3833238a pay",
    "inherited methods": "Command.execute with - Command",
    "inherited class methods": "Command.create_and_execute with - Command",
    "methods with unnamed wrappers": "wrap_method.<locals>.wrapper with 3833238a Orders Orders.pay",
    "partials of one function": "apply with - pay",
    "lambdas": "<lambda> with 3833238a 9350872d <lambda>",
    "lambdas with constants": "<lambda> with 3833238a 092c79e8 45bdee93 <lambda>",
    "lambdas with generators": "<lambda> with 3833238a 1f6fa6f6 9350872d <lambda> d749929f",
    "partials of lambdas": "<lambda> with 3833238a 9350872d <lambda>",
    "factory": "make_transition.<locals>.transition with aa6401db",
}
"""The operations that release 0.14 stores for the first function of a pair, without the name of this module."""


@pytest.fixture(params=["client.run", "session.run", "transactional"])
def run(request: pytest.FixtureRequest, shop: Shop) -> Callable[..., Any]:
    def run_in_session(work: Any, **options: Any) -> Any:
        with sessions_of(shop)() as session:
            return session.run(work, **options)

    def run_decorated(work: Any, key: str, **options: Any) -> Any:
        return transactional(key=lambda: key, **options)(work)(shop.client)

    spellings = {"client.run": shop.client.run, "session.run": run_in_session, "transactional": run_decorated}
    return spellings[request.param]


@SQLITE
def test_other_function_is_refused(run: Callable[..., Any]) -> None:
    for key, (first, second) in PAIRS.items():
        assert run(first, key=key) == "paid"
        with pytest.raises(KeyReused, match=r"operation="):
            run(second, key=key)
        assert run(first, key=key) == "paid"


@SQLITE
def test_anonymous_function_needs_an_operation(run: Callable[..., Any]) -> None:
    for key, (first, second) in ANONYMOUS_PAIRS.items():
        with pytest.raises(LocalProtocolError, match='operation="pay"'):
            run(second, key=key)
        assert run(first, key=key, operation="pay") == "paid"
        with pytest.raises(KeyReused):
            run(second, key=key, operation="cancel")


@SQLITE
def test_decorated_functions_of_a_factory_need_an_operation(shop: Shop) -> None:
    with pytest.raises(LocalProtocolError, match="several global functions"):
        pay_order(shop.client, 1)


@SQLITE
def test_factory_that_is_called_again_later_does_not_share_a_key(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    def define(state: str) -> Callable[[Any], str]:
        def transition(tx: Any) -> str:
            return state

        monkeypatch.setitem(globals(), state, transition)
        return transition

    shop.client.run(define("paid"), key="k")
    with pytest.raises(KeyReused):
        shop.client.run(define("cancelled"), key="k")


def store_key(shop: Shop, key: str, operation: str) -> None:
    shop.client.run(partial(echo, text="stored"), key=key)
    shop.orders.sql(f"UPDATE rc_keys SET operation = '{__name__}.{operation}' WHERE request_key = '{key}'")


def get_advised_operation(shop: Shop, key: str) -> str:
    with pytest.raises(KeyReused) as caught:
        shop.client.run(pay, key=key, operation="other")
    return str(re.findall(r'operation="(.*)"', str(caught.value))[0])


@SQLITE
def test_key_of_last_release_replays_only_for_its_function(shop: Shop) -> None:
    for key, stored in RECORDED.items():
        first, second = (PAIRS | ANONYMOUS_PAIRS)[key]
        same, other = (None, None) if key in PAIRS else ("pay", "cancel")
        store_key(shop, key, stored)
        with pytest.raises(KeyReused):
            shop.client.run(second, key=key, operation=other)
        if key == "factory":  # only the hash of the captured values could identify it
            same = get_advised_operation(shop, key)
        assert shop.client.run(first, key=key, operation=same) == "stored"


@SQLITE
def test_declared_lambda_does_not_replay_the_key_of_a_similar_one(shop: Shop) -> None:
    store_key(shop, "k", RECORDED["lambdas"])
    for function in SIMILAR_LAMBDAS:
        with pytest.raises(KeyReused):
            shop.client.run(function, key="k", operation="cancel")


@SQLITE
def test_advised_name_belongs_to_one_operation(shop: Shop) -> None:
    for key, other in {
        "factory": "make_transition.<locals>.transition with 0c1d2e3f",
        "inherited methods": "Command.execute with - Cancellation",
    }.items():
        store_key(shop, key, RECORDED[key])
        store_key(shop, f"other {key}", other)
        with pytest.raises(KeyReused):
            shop.client.run(cancel, key=key, operation=get_advised_operation(shop, f"other {key}"))
        assert shop.client.run(pay, key=key, operation=get_advised_operation(shop, key)) == "stored"


@SQLITE
def test_script_that_is_imported_again_needs_no_operation(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    def wrap(setting: object) -> Callable[[Any], str]:
        def wrapper(tx: Any) -> str:
            return "paid" if setting else ""

        return wrapper

    for name in ("first_import", "second_import"):
        module = ModuleType(name)
        vars(module).update(__file__="/app.py", pay=wrap(object()))
        monkeypatch.setitem(sys.modules, name, module)
    assert [shop.client.run(module.pay, key="k") for _ in range(2)] == ["paid", "paid"]


@EACH
def test_equal_fingerprint_does_not_excuse_other_function(shop: Shop) -> None:
    shop.client.run(pay, key="k", fingerprint=1)
    with pytest.raises(KeyReused):
        shop.client.run(cancel, key="k", fingerprint=1)


@SQLITE
def test_retry_may_capture_other_values(run: Callable[..., Any]) -> None:
    def handle(delivery: str) -> Any:
        def buy(tx: Any) -> str:
            return delivery

        return run(buy, key="def")

    assert handle("first") == handle("second") == "first"


@SQLITE
def test_retry_may_use_another_instance_and_other_arguments(run: Callable[..., Any]) -> None:
    for text in ("first", "second"):
        command = Command()
        command.state = text
        assert run(command.execute, key="method") == run(partial(echo, text=text), key="partial") == "first"


@SQLITE
def test_operation_keeps_the_keys_of_a_renamed_function(run: Callable[..., Any]) -> None:
    run(pay, key="k")
    with pytest.raises(KeyReused, match=f'operation="{__name__}.pay"'):
        run(cancel, key="k")
    assert run(cancel, key="k", operation=f"{__name__}.pay") == "paid"


@SQLITE
def test_operation_replaces_the_name(run: Callable[..., Any], shop: Shop) -> None:
    assert run(lambda tx: pay(tx), key="k", operation="pay") == "paid"
    assert shop.client.run(cancel, key="k", operation="pay") == "paid"
    with pytest.raises(KeyReused):
        run(lambda tx: pay(tx), key="k", operation="pay-again")


@SQLITE
def test_operation_leaves_the_fingerprint_in_force(shop: Shop) -> None:
    shop.client.run(pay, key="k", operation="pay", fingerprint=1)
    with pytest.raises(KeyReused):
        shop.client.run(pay, key="k", operation="pay", fingerprint=2)


@SQLITE
@pytest.mark.parametrize("operation", ["", "pay with card", 7, "x" * 256])
def test_invalid_operation_is_refused(run: Callable[..., Any], operation: Any) -> None:
    with pytest.raises(LocalProtocolError, match="operation"):
        run(pay, key="k", operation=operation)


@SQLITE
def test_operation_needs_a_key(shop: Shop) -> None:
    with pytest.raises(LocalProtocolError, match="key"):
        shop.client.run(pay, operation="pay")
    with pytest.raises(LocalProtocolError, match="key"):
        transactional(operation="pay")


@pytest.mark.parametrize("driver", ["asyncpg"], indirect=True)
async def test_asynchronous_spellings_refuse_other_function(shop: Shop) -> None:
    async def pay(tx: Any) -> str:
        return "paid"

    async def cancel(tx: Any) -> str:
        return "cancelled"

    async with shop.async_client() as client, async_sessions_of(shop, client)() as session:
        for key, run in (("client", client.run), ("session", session.run)):
            await run(pay, key=key, operation="pay")
            with pytest.raises(KeyReused):
                await run(cancel, key=key)
            assert await run(cancel, key=key, operation="pay") == "paid"
