"""The tests that test_payment_recipes.py runs with pytest-django, in a project made of the manual's code.

No test requests ``raftcoord_django`` unless it uses the cluster, so the others depend on the manual's conftest.py.
"""

from collections.abc import Iterator
from typing import Any

import httpx
import pytest
import stripe
from django.test import Client
from shop.merchants import merchant, use_merchant
from shop.models import Decline, Merchant, Order
from shop.payments import CardDeclined, charge

from raftcoord import LocalProtocolError
from raftcoord.django import atomic, step, tx
from tests.steps.functions.stripe_accounts import StripeAccounts
from tests.support.keys import uuid_for

COMMITS = pytest.mark.django_db(transaction=True)
VISA, DECLINED = "pm_card_visa", "pm_card_visa_chargeDeclined"


@pytest.fixture(params=[pytest.param(True, marks=COMMITS), pytest.param(False, marks=pytest.mark.django_db)])
def either(request: pytest.FixtureRequest) -> None:
    """Run a test with commits, and as a TestCase."""
    assert ("raftcoord_django" in request.fixturenames) == request.param


@pytest.fixture
def accounts(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Any]]:
    """The Stripe accounts of the merchants 1 and 2."""
    with StripeAccounts("sk_test_1", "sk_test_2") as server:
        monkeypatch.setattr(stripe, "api_base", server.url)
        for number, key in enumerate(server.accounts, 1):
            Merchant.objects.create(pk=number, stripe_key=key)
        yield list(server.accounts.values())


def buy(key: str, card: str = VISA, merchant_id: int = 1) -> Any:
    return Client().post(f"/{merchant_id}", {"payment_method": card}, headers={"Idempotency-Key": uuid_for(key)})


def test_each_merchant_is_paid_into_its_account(either: None, accounts: list[Any]) -> None:
    assert [buy(key, merchant_id=int(key[0])).status_code for key in ("1a", "2a", "2b", "2b")] == [201] * 4
    assert [each.paid() for each in accounts] == [["pi_1"], ["pi_1", "pi_2"]]
    assert sorted(Order.objects.values_list("merchant", "payment")) == [(1, "pi_1"), (2, "pi_1"), (2, "pi_2")]
    assert merchant.get() is None


def test_undo_runs_as_its_merchant(either: None, accounts: list[Any]) -> None:
    def pay_both_and_fail() -> None:
        for number in (1, 2):
            with use_merchant(number):
                tx.step(charge, VISA, 950)
        raise KeyError

    with pytest.raises(KeyError):
        atomic(pay_both_and_fail)()
    assert [each.refunded for each in accounts] == [["pi_1"], ["pi_1"]]


def test_query_in_step_warns_and_names_job_context(either: None) -> None:
    query = step(name="query")(lambda key: Merchant.objects.count())
    query.undo(lambda key, result: None)
    with pytest.warns(RuntimeWarning, match="job_context"), atomic():
        tx.step(query)


def test_write_in_step_is_refused(either: None) -> None:
    undone = []
    write = step(name="write")(lambda key: Decline.objects.create(merchant_id=1, reason="in the step").reason)
    write.undo(lambda key, result: undone.append(result))
    with pytest.raises(LocalProtocolError, match="has written through its own transaction"), atomic():
        tx.step(write)
    assert (Decline.objects.count(), undone) == (0, ["in the step"])


def test_rebuilt_response_has_nested_objects(either: None, accounts: list[Any]) -> None:
    with atomic(), use_merchant(1):
        result = tx.step(charge, VISA, 950)
    intent = stripe.PaymentIntent.construct_from(result, "sk_test_1")
    assert isinstance(intent.latest_charge, stripe.Charge)
    assert (intent.id, intent.latest_charge.payment_method_details.card.last4) == ("pi_1", "4242")


def test_decline_is_recorded_once_without_an_order(either: None, accounts: list[Any]) -> None:
    first, retry = buy("k", DECLINED), buy("k", DECLINED)
    assert (first.status_code, retry.status_code, retry.json()) == (402, 402, {"error": "Your card was declined."})
    assert (Decline.objects.get().reason, Order.objects.count()) == ("Your card was declined.", 0)
    assert len(accounts[0].intents) == 1
    assert [buy(key).status_code for key in ("k", "new")] == [422, 201]
    assert (accounts[0].paid(), accounts[0].refunded) == ([Order.objects.get().payment], [])


def test_decline_undoes_earlier_step_and_can_be_raised_after_the_block(either: None, accounts: list[Any]) -> None:
    def pay() -> None:
        declined = None
        with atomic():
            try:
                with atomic(), use_merchant(1):
                    Order.objects.create(merchant_id=1, payment=tx.step(charge, VISA, 500)["id"])
                    tx.step(charge, DECLINED, 450)
            except CardDeclined as error:
                declined = error
                Decline.objects.create(merchant_id=1, reason=str(error))
        if declined:
            raise declined

    with pytest.raises(CardDeclined):
        pay()
    assert (Decline.objects.count(), Order.objects.count(), accounts[0].refunded) == (1, 0, ["pi_1"])


@COMMITS
@pytest.mark.parametrize(("card", "status"), [(VISA, 201), (DECLINED, 402)])
def test_retry_after_failed_commit(raftcoord_django: Any, accounts: list[Any], card: str, status: int) -> None:
    raftcoord_django.fail_next("before-decision")
    assert [buy("k", card).status_code for _ in range(3)] == [503, status, status]
    raftcoord_django.settle()
    assert Decline.objects.count() == (card == DECLINED)
    assert [each.payment for each in Order.objects.all()] == accounts[0].paid() == ["pi_1"] * (card == VISA)
    assert accounts[0].refunded == []


@COMMITS
@pytest.mark.parametrize("card", [VISA, DECLINED])
def test_checkout_survives_crashes(raftcoord_django: Any, accounts: list[Any], card: str) -> None:
    def reset() -> None:
        accounts[0].intents, accounts[0].refunded = [], []
        Order.objects.all().delete()
        Decline.objects.all().delete()

    def check() -> None:
        assert [each.payment for each in Order.objects.all()] == accounts[0].paid()
        assert Order.objects.count() + Decline.objects.count() <= 1

    raftcoord_django.crash_test(lambda key: buy(key, card), check, setup=reset)


def test_transactional_db_gets_a_cluster(transactional_db: None, accounts: list[Any]) -> None:
    assert buy("k").status_code == 201


def test_live_server_gets_a_cluster(live_server: Any, accounts: list[Any]) -> None:
    form, headers = {"payment_method": VISA}, {"Idempotency-Key": uuid_for("k")}
    assert httpx.post(f"{live_server.url}/1", data=form, headers=headers, timeout=60).status_code == 201


def test_test_without_database_gets_no_cluster(request: pytest.FixtureRequest) -> None:
    assert "raftcoord_django" not in request.fixturenames


@pytest.mark.parametrize(
    "_",
    [
        pytest.param(0, marks=pytest.mark.django_db(True)),
        pytest.param(1, marks=pytest.mark.django_db(reset_sequences=True)),
    ],
)
def test_other_forms_of_the_mark_get_a_cluster(request: pytest.FixtureRequest, _: int) -> None:
    assert "raftcoord_django" in request.fixturenames
