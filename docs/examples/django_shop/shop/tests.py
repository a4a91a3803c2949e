"""python manage.py test"""

from unittest.mock import patch
from uuid import uuid4

from raftcoord.django.testing import TransactionTestCase
from raftcoord.testing import FakeProvider
from shop.models import Item, Order

KEY = str(uuid4())


class ShopTest(TransactionTestCase):
    def setUp(self):
        self.provider = self.enterContext(patch("shop.views.provider", FakeProvider()))
        self.reset_shop()

    def reset_shop(self):
        self.provider.reset()
        Order.objects.all().delete()
        Item(name="tea", amount=5).save(using="stock")

    def buy(self, key=KEY, card="visa"):
        form = {"item": "tea", "card": card}
        return self.client.post("/orders", form, headers={"Idempotency-Key": key})

    def check_books(self):
        orders, mails = Order.objects.count(), len(self.provider.mails)
        sold = 5 - Item.objects.using("stock").get().amount
        paid = len(self.provider.charges) - len(self.provider.refunds)
        counts = f"{orders=} {sold=} {paid=} {mails=}"
        assert orders == sold == paid == mails <= 1, counts

    def test_retry_gets_the_same_order(self):
        first, second = self.buy().json(), self.buy().json()
        assert first == second == {"order": Order.objects.get().id}
        self.cluster.settle()
        self.check_books()

    def test_checkout_survives_crashes(self):
        def order(key):
            assert self.buy(key).status_code == 201

        self.cluster.crash_test(order, self.check_books, setup=self.reset_shop)

    def test_abandoned_order_is_refunded(self):
        self.cluster.fail_next("before-decision")
        assert self.buy().status_code == 503
        self.cluster.settle()
        assert self.provider.refunds == ["charge-1"]

    def test_declined_card_changes_nothing(self):
        assert self.buy(card="declined").status_code == 402
        assert Item.objects.using("stock").get().amount == 5

    def test_lost_decision_still_commits(self):
        self.cluster.fail_next("after-decision")
        assert self.buy().status_code == 201
        self.cluster.settle()
        assert self.provider.mails == [Order.objects.get().id]

    def test_error_after_the_charge_undoes_everything(self):
        self.client.raise_request_exception = False
        with patch.object(Order, "save", side_effect=RuntimeError):
            assert self.buy().status_code == 500
        assert (self.provider.refunds, Item.objects.using("stock").get().amount) == (["charge-1"], 5)
