"""python manage.py test"""

from unittest.mock import ANY, patch

from raftcoord.django.testing import TransactionTestCase
from shop.models import Item, Order


class ShopTest(TransactionTestCase):
    def setUp(self):
        Item.objects.using("stock").create(name="tea", amount=5)
        self.provider = self.enterContext(patch("shop.views.provider"))
        self.provider.charge.return_value = "charge-1"

    def buy(self):
        return self.client.post("/orders", {"item": "tea", "card": "visa"}, headers={"Idempotency-Key": "k"})

    def test_retry_gets_the_same_order(self):
        assert self.buy().json() == self.buy().json() == {"order": Order.objects.get().id}
        self.cluster.settle()
        assert self.provider.charge.call_count == self.provider.mail.call_count == 1

    def test_abandoned_order_is_refunded(self):
        self.cluster.fail_next("before-decision")
        assert self.buy().status_code == 503
        self.cluster.settle()
        self.provider.refund.assert_called_once_with("charge-1", idempotency_key=ANY)

    def test_declined_card_changes_nothing(self):
        self.provider.charge.return_value = None
        assert self.buy().status_code == 402
        assert Item.objects.using("stock").get().amount == 5

    def test_lost_decision_still_commits(self):
        self.cluster.fail_next("after-decision")
        assert self.buy().status_code == 201
        self.cluster.settle()
        assert (Order.objects.count(), self.provider.mail.call_count) == (1, 1)

    def test_error_after_the_charge_undoes_everything(self):
        self.client.raise_request_exception = False
        with patch.object(Order, "save", side_effect=RuntimeError):
            assert self.buy().status_code == 500
        assert (self.provider.refund.call_count, Item.objects.using("stock").get().amount) == (1, 5)
