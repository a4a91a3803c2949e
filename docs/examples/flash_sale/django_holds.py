"""A ``models.py`` that holds a unit with a step, and needs one ``Stock`` row per item.

The step decrements the counter and commits immediately, on a second connection to the same database. Add the alias
from django_settings.py, and test with raftcoord's ``TransactionTestCase``, because a second connection cannot read a
``TestCase``'s uncommitted rows. If you adapt this code, keep the properties that sqlalchemy_holds.py lists.
"""

from django.db import models, transaction
from django.db.models import F

import raftcoord
from raftcoord.django import tx


class Stock(models.Model):
    item = models.IntegerField(primary_key=True)
    amount = models.IntegerField()


class Hold(models.Model):
    key = models.CharField(primary_key=True, max_length=100)
    item = models.IntegerField()
    count = models.PositiveIntegerField(default=1)
    taken = models.BooleanField(default=False)


@raftcoord.step
def reserve(key, item, count=1):
    with transaction.atomic("holds", durable=True):
        hold, is_new = Hold.objects.using("holds").get_or_create(key=key, item=item)
        stock = Stock.objects.using("holds").filter(item=item, amount__gte=count)
        if is_new and stock.update(amount=F("amount") - count):
            hold.taken, hold.count = True, count
            hold.save(using="holds")
        return key if hold.taken else ""


@reserve.undo
def release(key, hold_key):
    with transaction.atomic("holds", durable=True):
        holds = Hold.objects.using("holds").filter(key=hold_key)
        if holds.filter(taken=True).update(taken=False):
            hold = holds.get()
            stock = Stock.objects.using("holds").filter(item=hold.item)
            stock.update(amount=F("amount") + hold.count)


def take_unit(item, count=1):
    return bool(tx.step(reserve, item, count))
