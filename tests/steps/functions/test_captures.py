"""Captured values hold the jobs that may belong to another account, and ``name=`` frees the others."""

import json
import secrets
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from types import SimpleNamespace
from typing import Any

import flask
import pytest

import raftcoord
from raftcoord.steps.functions import registry
from raftcoord.steps.functions.decorators import STEPS, TASKS
from tests.steps.provider import throw
from tests.steps.shop import SQLITE, Cli, Crash, Shop

pytestmark = pytest.mark.real_start

RELEASED = {
    "module": "tests.steps.functions.test_captures",
    "function": "define.<locals>.bill",
    "code": "9a12de83",
    "captured": "74a53b089ee1b9bd",
    "used": {"settings.account": "ca2dd5", "settings.timeout": "97716c", "account": "ca2dd5"},
}
"""The source that release 0.4.0 stores for ``define("ann", 2.5)``."""


def restart() -> None:
    for name in ("bill", "bill_ann", "bill_bob"):
        STEPS.pop(name, None)
    TASKS.pop("greet", None)
    registry._warned.clear()


@pytest.fixture(autouse=True)
def _new_process() -> Iterator[None]:
    restart()
    yield
    restart()


def define(account: object, timeout: object = 1.0, refunds: Any = None, **options: Any) -> Any:
    settings = SimpleNamespace(account=account, timeout=timeout, regions=["eu", {"tax": Decimal(19)}])
    log = SimpleNamespace(note=([] if refunds is None else refunds).append)

    @raftcoord.step(**options)
    def bill(key: str) -> object:
        return settings.account, settings.timeout

    bill.undo(lambda key, result: log.note(account))
    return bill


def schedule(function: Any) -> tuple[str, str]:
    function._dump_arguments((), {})
    return function.name, function._source


def test_capture_hashes_match_release_0_4() -> None:
    assert json.loads(define("ann", 2.5)._source) == RELEASED | {"measures": ["settings.timeout"]}


@pytest.mark.parametrize(
    ("account", "name", "runs"), [("ann", None, True), ("bob", None, False), ("bob", "bill", True)]
)
def test_release_0_4_job_is_matched_by_captured_values(account: str, name: str | None, runs: bool) -> None:
    step = define(account, 30.0, name=name)
    assert STEPS.find("bill", json.dumps(RELEASED)) is (step if runs else None)


@pytest.mark.parametrize(("account", "name", "count"), [("ann", None, 1), ("ann", "bill", 0), (0.5, None, 0)])
def test_unnamed_closure_warns_once(
    account: object, name: str | None, count: int, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(2):
        schedule(define(account, name=name))
        assert ["add name='bill'" in each for each in caplog.messages] == [True] * count


@SQLITE
def test_adding_name_unblocks_pending_refund(shop: Shop) -> None:
    step, refunds = define("old key"), list[str]()
    with suppress(Crash):
        shop.client.run(lambda tx: (tx.step(step), throw(Crash)), key="order")
    restart()
    define("new key", refunds=refunds)
    assert (len(shop.run_worker()), refunds) == (1, [])
    assert "add name='bill'" in STEPS.explain_unrunnable("bill", step._source, None, None)
    restart()
    define("new key", refunds=refunds, name="bill")
    assert (shop.run_worker(), refunds) == ([], ["new key"])


@SQLITE
def test_retry_by_name_refunds_only_through_the_named_definition(shop: Shop, cli: Cli) -> None:
    step, refunds = define("former ann"), list[str]()
    with suppress(Crash):
        shop.client.run(lambda tx: (tx.step(step), throw(Crash)), key="order")
    restart()
    define("ann", refunds=refunds, name="bill_ann", former_names="bill")
    define("bob", refunds=refunds, name="bill_bob")
    (job,) = shop.run_worker()
    cli("job", "retry", job.id, "--by-name")
    assert (shop.run_worker(), refunds) == ([], ["ann"])


def test_named_step_skips_jobs_of_other_account() -> None:
    job = schedule(define("ann"))
    for account in ("ann", "bob"):
        restart()
        step = define(account, name=f"bill_{account}", former_names="bill")
        assert STEPS.find(*job) is (step if account == "ann" else None)


@pytest.mark.parametrize(
    ("before", "after", "runs"),
    [
        (2.5, 30, True),
        (None, datetime(2026, 1, 1, tzinfo=UTC), True),
        (timedelta(1), timedelta(2), True),
        ((1.0, 2.0), (1.0, 3.0), True),
        (1, 2, False),
        ((1, 0.5), (2, 0.5), False),
    ],
)
def test_changed_float_or_time_does_not_block_jobs(before: Any, after: Any, runs: bool) -> None:
    job = schedule(define("ann", before))
    restart()
    step = define("ann", after)
    assert STEPS.find(*job) is (step if runs else None)


@pytest.mark.parametrize("name", [None, "bill"])
def test_captured_float_distinguishes_definitions_of_same_step(name: str | None) -> None:
    reduced, _ = define(0.07), define(0.19)
    job = schedule(reduced)
    assert STEPS.find(*job) is reduced
    restart()
    define(0.19, name=name)
    assert STEPS.find(*job) is None


def create_app(extension: str = "ann", early: str = "", late: str = "", name: str | None = "greet") -> Any:
    app = flask.Flask(__name__)
    app.secret_key = secrets.token_hex()
    app.extensions["payments"] = {"SECRET_KEY": early}

    @raftcoord.task(name=name)
    def greet(key: str) -> object:
        return app.app_context()

    app.config["ACCOUNT"] = late
    app.extensions["shipping"] = {"account": extension}
    return greet


@pytest.mark.parametrize("calls", [1, 2])
@pytest.mark.parametrize("difference", [{}, {"early": "bob"}, {"late": "bob"}, {"extension": "bob"}, {"name": None}])
def test_flask_secret_key_change_does_not_block_jobs(calls: int, difference: Any) -> None:
    create_app()
    job = schedule(create_app(**difference))
    restart()
    tasks = [create_app() for _ in range(calls)]
    assert TASKS.find(*job) is (None if difference else tasks[-1])


def test_former_names_option_selects_definition_for_ambiguous_job() -> None:
    job = schedule([define(secrets.token_hex(), name="bill") for _ in range(2)][-1])
    restart()
    define("ann", name="bill"), define("bob", name="bill")
    assert "add former_names=['bill'] to the right one" in STEPS.explain_unrunnable(*job, None, None)
    restart()
    right, _ = define("ann", name="bill_ann", former_names="bill"), define("bob", name="bill_bob")
    assert STEPS.find("bill", None) is right  # --by-name removes the source
