from django.db.models import F
from django.http import JsonResponse

from raftcoord.django import Refused, atomic, step, task, tx
from shop import provider
from shop.models import Item, Order


class SoldOut(Refused): ...


class CardDeclined(Refused):
    status = 402


@step
def charge(key, card, cents):
    charge_id = provider.charge(card, cents, idempotency_key=key)
    if charge_id is None:
        raise CardDeclined("the card was declined")
    return charge_id


@charge.undo
def refund(key, charge_id):
    provider.refund(charge_id, idempotency_key=key)


@task
def confirm(key, order):
    provider.mail(order, idempotency_key=key)


@atomic(key="Idempotency-Key")
def buy(request):
    item, card = request.POST["item"], request.POST["card"]
    in_stock = Item.objects.using("stock").filter(name=item, amount__gt=0)
    if not in_stock.update(amount=F("amount") - 1):
        raise SoldOut("this item is sold out")
    order = Order.objects.create(item=item, charge=tx.step(charge, card, 950))
    tx.after_commit(confirm, order.id)
    return JsonResponse({"order": order.id}, status=201)
