"""Tests the Django participant of docs/guides/models.md with pytest-django. It also works with --reuse-db."""

import pytest
from shop.models import Item
from shop.stock import Stock

from raftcoord import testing
from raftcoord.participants.django import DjangoDatabase


@pytest.fixture
def shop_client(transactional_db):
    with testing.cluster() as cluster, cluster.client() as client:
        cluster.serve(lambda: Stock("stock", DjangoDatabase()), "stock", reset=True)
        yield client


def test_order_takes_stock(shop_client):
    Item.objects.create(name="tea", free=3, held=0)
    assert shop_client.submit({"stock": {"item": "tea", "count": 2}})
    assert Item.objects.values_list("free", "held").get() == (1, 0)
