"""A worker runs the function that was scheduled, with its values, after a crash or a deploy."""

import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import raftcoord
from raftcoord.config import Config
from raftcoord.errors import KeyReused
from raftcoord.steps.functions.decorators import STEPS, TASKS
from tests.steps.shop import SQLITE, Crash, Shop
from tests.support.paths import ROOT
from tests.values.stored_values import Payment, Payout, Response, payout

pytestmark = SQLITE

SCRIPT = """
import dataclasses, os, sys, raftcoord
done = []

@dataclasses.dataclass
class Receipt:
    id: str

@raftcoord.step
def bill(key):
    return Receipt("ch_1")

@bill.undo
def cancel(key, receipt):
    done.append(receipt)

@raftcoord.task
def remind(key, order, cents=0):
    done.append((order, cents))

if __name__ == "__main__":
    client = raftcoord.Client.from_config(sys.argv[1], resources={"orders": sys.argv[2]})
    client.run(lambda tx: tx.after_commit(remind, 7, cents=500))
    client.run(lambda tx: (tx.step(bill), os._exit(0)))
"""


def test_jobs_run_with_account_captured_by_their_own_closure(shop: Shop) -> None:
    books = []

    def define(account: str) -> tuple[Any, Any]:
        @raftcoord.step(name=f"debit-{account}")
        def debit_account(key: str) -> str:
            return account

        @raftcoord.task(name=f"pay-{account}")
        def pay_from_account(key: str) -> None:
            books.append(("payout", account))

        debit_account.undo(lambda key, result: books.append(("refund", account)))
        return debit_account, pay_from_account

    def work(tx: raftcoord.Attempt) -> None:
        tx.step(debit)
        raise Crash

    (debit, pay), _ = define("europe"), define("america")
    shop.client.run(lambda tx: tx.after_commit(pay))
    with suppress(Crash):
        shop.client.run(work, key="order")
    assert shop.run_worker() == []
    assert sorted(books) == [("payout", "europe"), ("refund", "europe")]


@pytest.mark.parametrize("kind", [Payment, Response])
@pytest.mark.parametrize("error", [raftcoord.Refused, Crash])
def test_sdk_result_works_in_the_view_and_in_the_undo(shop: Shop, kind: type, error: type[BaseException]) -> None:
    refunded = []

    @raftcoord.step(name="charge_with_sdk")
    def charge_with_sdk(key: str) -> Any:
        return kind(id="ch_1")

    def work(tx: raftcoord.Attempt) -> None:
        result = tx.step(charge_with_sdk)
        assert (type(result), result.id) == (kind, "ch_1")
        raise error

    charge_with_sdk.undo(lambda key, payment: refunded.append(payment.id))
    with suppress(error):
        shop.client.run(work, key="order")
    assert (shop.run_worker(), refunded) == ([], ["ch_1"])


def test_extra_model_fields_are_passed_to_task_and_fingerprinted(shop: Shop) -> None:
    paid = []

    @raftcoord.task(name="pay_model")
    def pay_model(key: str, model: Payout) -> None:
        paid.append(model)

    def request(model: Payout) -> None:
        shop.client.run(lambda tx: tx.after_commit(pay_model, model), key="order", operation="order", fingerprint=model)

    request(payout("JPY"))
    request(payout("JPY"))
    with pytest.raises(KeyReused):
        request(payout("EUR"))
    assert (shop.run_worker(), paid) == ([], [payout("JPY")])


def test_script_jobs_run_only_in_same_program(
    shop: Shop, config: Config, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_worker(module: str, source: str) -> tuple[int, list[str]]:
        (tmp_path / f"{module}.py").write_text(source)
        monkeypatch.syspath_prepend(tmp_path)
        done = __import__(module).done
        try:
            return len(shop.run_worker()), sorted(map(repr, done))
        finally:
            del sys.modules[module], STEPS["bill"], TASKS["remind"]

    (script := tmp_path / "billing.py").write_text(SCRIPT)
    subprocess.run([sys.executable, script, str(config.path), shop.orders.url], cwd=ROOT, check=True, timeout=60)
    assert run_worker("shipping", SCRIPT) == (2, [])
    changed = SCRIPT.replace("cents=0", "language='en', cents=0")
    assert run_worker("billing", changed) == (0, ["(7, 500)", "Receipt(id='ch_1')"])
