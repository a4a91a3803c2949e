"""A Django project on MongoDB, which test_models.py runs in its own process."""

import sys
from contextlib import closing
from typing import Any

import django
from django.conf import settings
from django.db import connection, models
from django_mongodb_backend.transaction import atomic

from raftcoord import TxId
from tests.participants.mongodb.support import ModelShop, check_models

settings.configure(
    DATABASES={"default": {"ENGINE": "django_mongodb_backend", "HOST": sys.argv[1], "NAME": "shop"}},
    DEFAULT_AUTO_FIELD="django_mongodb_backend.fields.ObjectIdAutoField",
)
django.setup()


class Product(models.Model):
    left: Any = models.IntegerField()
    objects: Any

    class Meta:
        app_label, db_table = "shop", "products"


class Order(models.Model):
    number: Any = models.IntegerField(unique=True)
    objects: Any

    class Meta:
        app_label, db_table = "shop", "django_orders"


class Shop(ModelShop):
    def reserve(self, db: Any, number: int) -> None:
        product = Product.objects.get()
        self.after_read()
        product.left -= 1
        product.save()
        Order.objects.create(number=number)
        self.after_write()

    def cancel(self, db: Any, number: int) -> None:
        Product.objects.update(left=models.F("left") + 1)
        Order.objects.filter(number=number).delete()


with connection.schema_editor() as editor:
    editor.create_model(Order)
database: Any = connection.database  # type: ignore[attr-defined]
with closing(Shop("shop", database)) as shop:
    check_models(shop, database, "django_orders")

    # Django's atomic() has its own session, which is refused.
    shop.after_read = atomic()(lambda: Order.objects.create(number=5))
    assert not shop.prepare(TxId.new(), 6)
    assert database.django_orders.distinct("number") == [1, 3]
