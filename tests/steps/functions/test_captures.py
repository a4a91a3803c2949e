"""A step or task that captures values needs a name, and no job runs with another account."""

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial, update_wrapper, wraps
from typing import Any

import pytest

import raftcoord
from raftcoord.errors import LocalProtocolError
from raftcoord.steps.functions import registry
from raftcoord.steps.functions.decorators import STEPS, TASKS
from tests.steps.provider import throw
from tests.steps.shop import SQLITE, Cli, Crash, Shop


def restart() -> None:
    for name in ("bill", "bill-ann", "bill-bob"):
        STEPS.pop(name, None)
        TASKS.pop(name, None)


@pytest.fixture(autouse=True)
def _new_process() -> Iterator[None]:
    yield
    restart()


def bill(key: str, account: object = "default") -> object:
    return account


class Gateway:
    def __init__(self, account: object) -> None:
        self.account = account

    def bill(self, key: str) -> object:
        return self.account


def decorate(setting: object, function: Callable[..., Any] = bill) -> Callable[..., Any]:
    @wraps(function)
    def wrapper(*args: Any) -> object:
        return function(*args) or setting

    return wrapper


def by_closure(account: object) -> Callable[..., Any]:
    def bill(key: str, *result: object) -> object:
        return account

    return bill


def by_default(account: object) -> Callable[..., Any]:
    def bill(key: str, account: object = account) -> object:
        return account

    return bill


def by_later_variable(account: object) -> Callable[..., Any]:
    def bill(key: str) -> object:
        return payee

    if account is None:
        payee = account
    return bill


def without_captures() -> Callable[..., Any]:
    def bill(key: str) -> None:
        pass

    return bill


FACTORIES: dict[str, Callable[[object], Any]] = {
    "closure": by_closure,
    "default": by_default,
    "method": lambda account: Gateway(account).bill,
    "partial": lambda account: update_wrapper(partial(bill, account=account), bill),
    "decorated closure": lambda account: decorate(1, by_closure(account)),
    "decorated method": lambda account: decorate(1, Gateway(account).bill),
}


@pytest.mark.parametrize("factory", [*FACTORIES.values(), by_later_variable])
def test_function_that_captures_values_needs_a_name(factory: Callable[[object], Any]) -> None:
    for decorator in (raftcoord.step, raftcoord.task):
        with pytest.raises(LocalProtocolError, match="each account needs its own"):
            decorator(factory("ann"))
    assert "bill" not in {*STEPS, *TASKS}
    tasks = [raftcoord.task(name=f"bill-{each}")(factory(each)) for each in ("ann", "bob")]
    assert [TASKS.find(each.name, each._source) for each in tasks] == tasks


def test_undo_or_lookup_that_captures_values_needs_a_name() -> None:
    step = raftcoord.step(bill)
    for register in (step.undo, step.lookup):
        with pytest.raises(LocalProtocolError, match="captures account"):
            register(by_closure("ann"))
        register(decorate(1))


@pytest.mark.parametrize("create", [lambda: bill, lambda: decorate(3), without_captures])
def test_function_without_captured_values_needs_no_name(create: Callable[[], Any]) -> None:
    first, second = raftcoord.task(create()), raftcoord.task(create())
    assert TASKS.find(first.name, first._source) is second


def test_second_wrapper_with_other_settings_needs_a_name() -> None:
    first = raftcoord.task(decorate("ann"))
    with pytest.raises(LocalProtocolError, match="each account needs its own"):
        raftcoord.task(decorate("bob"))
    assert TASKS["bill"] is first


@pytest.mark.parametrize("factory", FACTORIES.values(), ids=FACTORIES)
def test_job_runs_with_the_definition_that_scheduled_it(factory: Callable[[object], Any]) -> None:
    def define(account: str) -> Any:
        return raftcoord.task(name="bill")(factory(account))

    accounts = ["ann", "bob", "ann"]
    jobs = [define(each)._source for each in accounts]
    assert [task and task.function("key") for task in map(partial(TASKS.find, "bill"), jobs)] == accounts
    restart()
    worker = define("ann")
    assert TASKS.find("bill", jobs[0]) is worker
    for account in ("bob", "ann"):
        define(account)
        for source in (*jobs, None):
            assert "several times" in TASKS.explain_unrunnable("bill", source, None, None)


def test_definitions_with_equal_values_run_the_jobs_of_another_process() -> None:
    job = raftcoord.task(name="bill")(by_closure({"url": "a"}))._source
    restart()
    tasks = [raftcoord.task(name="bill")(by_closure({"url": "a"})) for _ in range(2)]
    assert TASKS.find("bill", job) is tasks[-1]


def test_job_waits_after_its_definition_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "_DEFINITIONS_MAX", 2)
    jobs = [raftcoord.task(name="bill")(by_closure(each))._source for each in range(3)]
    assert [TASKS.find("bill", each) is None for each in jobs] == [True, False, False]


def test_steps_are_told_apart_if_only_their_undos_differ() -> None:
    steps = [raftcoord.step(name="bill")(bill) for _ in range(3)]
    for account, step in enumerate(steps):
        step.undo(by_closure(account))
    assert [STEPS.find("bill", job) for job in [each._source for each in steps]] == steps


@SQLITE
def test_worker_uses_the_account_of_each_request(shop: Shop) -> None:
    sent = list[tuple[str, str]]()

    def schedule(account: str) -> None:
        task = raftcoord.task(name="bill")(lambda key, order: sent.append((order, account)))
        shop.client.run(lambda tx: tx.after_commit(task, account))

    schedule("ann")
    schedule("bob")
    assert (shop.run_worker(), sorted(sent)) == ([], [("ann", "ann"), ("bob", "bob")])


def test_definition_does_not_load_a_captured_proxy() -> None:
    class Proxy:
        def __getattribute__(self, name: str) -> Any:
            raise RuntimeError("outside a request")

    for _ in range(2):
        assert raftcoord.task(name="bill")(by_closure(Proxy()))._source


RECORDED: dict[str, dict[str, Any]] = {
    "top-level": {"function": "bill", "captured": "ee2c26c4c3f00674"},
    "decorated": {"function": "bill", "captured": "9713a0ae30638380"},
    "closure": {"function": "by_closure.<locals>.bill", "captured": "9842ea7389c6a990", "used": {"account": "ca2dd5"}},
    "method": {"function": "Gateway.bill", "captured": "fbc33721a91475ef", "used": {"self.account": "ca2dd5"}},
    "partial": {"function": "bill", "captured": "1deddd65313f5ff2", "used": {"account": "ca2dd5"}},
    "frozendict": {"function": "by_closure.<locals>.bill", "captured": "4dce30e4c962266c"},
    "undo": {"function": "bill", "captured": "d2b5bd38d490a566"},
}
"""The sources that release 0.14 stores with the account "ann", without ``module`` and ``code``."""


def recorded(kind: str, **fields: Any) -> str:
    return json.dumps(RECORDED[kind] | fields | {"module": __name__})


@pytest.mark.parametrize("kind", ["top-level", "decorated"])
@pytest.mark.parametrize("options", [{}, {"name": "bill"}, {"name": "bill-ann", "former_names": "bill"}])
def test_hashed_job_of_top_level_function_runs(kind: str, options: dict[str, Any]) -> None:
    task = raftcoord.task(**options)(decorate("other setting"))
    assert TASKS.find("bill", recorded(kind)) is task
    assert TASKS.find("bill", recorded(kind, has_others=True)) is None


@pytest.mark.parametrize("kind", ["closure", "frozendict", "method", "partial"])
@pytest.mark.parametrize("function", [bill, by_closure("bob")])
@pytest.mark.parametrize("options", [{"name": "bill"}, {"name": "bill-bob", "former_names": "bill"}])
def test_hashed_job_of_unnamed_function_waits(kind: str, function: Any, options: dict[str, Any]) -> None:
    raftcoord.task(**options)(function)
    assert "raftcoord job retry ID --by-name" in TASKS.explain_unrunnable("bill", recorded(kind), None, None)


def test_hashed_job_waits_if_only_the_undo_has_captured_the_account() -> None:
    raftcoord.step(name="bill")(bill).undo(by_closure(frozendict(account="bob")))
    assert STEPS.find("bill", recorded("undo")) is None


def test_hashed_job_of_named_function_runs_unless_accounts_have_shared_the_name() -> None:
    job, task = recorded("closure", is_named=True), raftcoord.task(name="bill")(by_closure("new setting"))
    assert TASKS.find("bill", job) is task
    assert TASKS.find("bill", recorded("closure", is_named=True, has_others=True)) is None
    raftcoord.task(name="bill")(by_closure("bob"))
    assert TASKS.find("bill", job) is None
    restart()
    raftcoord.task(name="bill-bob", former_names="bill")(by_closure("bob"))
    assert TASKS.find("bill", job) is None


@SQLITE
@pytest.mark.real_start
def test_retry_by_name_refunds_only_through_the_named_definition(shop: Shop, cli: Cli) -> None:
    refunds = list[str]()

    def define(account: str, **options: Any) -> Any:
        step = raftcoord.step(name=f"bill-{account}", **options)(by_closure(account))
        step.undo(lambda key, result: refunds.append(account))
        return step

    step = define("ann", former_names="bill")
    define("bob")
    with suppress(Crash):
        shop.client.run(lambda tx: (tx.step(step), throw(Crash)), key="order", operation="order")
    shop.store.steps.update("1 = 1", name="bill", source=recorded("closure"))
    (job,) = shop.run_worker()
    cli("job", "retry", job.id, "--by-name")
    assert (shop.run_worker(), refunds) == ([], ["ann"])
