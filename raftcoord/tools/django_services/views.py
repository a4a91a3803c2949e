"""The models and views of the services.

A cart is a JSON object with the order's reference in "ref". It also names an item for each service that must sell one.
"""

import json
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import requests
from django.conf import settings
from django.db import models, transaction
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.urls import path

from raftcoord.django import atomic, tx
from raftcoord.tools.django_services.server import JOINED, ORDERS, PAYMENT, SEPARATE, STOCK, InstanceJob

_JOB: Final[InstanceJob] = settings.INSTANCE
_TIMEOUT_S: Final = 10


class Item(models.Model):  # type: ignore[misc]
    sold = models.IntegerField()

    class Meta:
        app_label, db_table = "shop", "items"


class Entry(models.Model):  # type: ignore[misc]
    ref = models.TextField()

    class Meta:
        app_label, db_table = "shop", "entries"


def _create_session() -> requests.Session:
    session = requests.Session()
    session.trust_env = False  # a proxy in the environment must not receive these calls
    session.mount("http://", requests.adapters.HTTPAdapter(pool_maxsize=_JOB.threads))
    return session


_shared_session: Final = _create_session()


def sell(request: HttpRequest) -> HttpResponse:
    """Record an order at the stock or payment service. The item's row stays locked until the commit."""
    cart = json.loads(request.body)
    if _JOB.service in cart:
        Item.objects.filter(id=cart[_JOB.service]).update(sold=models.F("sold") + 1)
    Entry.objects.create(ref=cart["ref"])
    return JsonResponse({})


def checkout(request: HttpRequest, kind: str) -> HttpResponse:
    """Place the benchmark's order, with SEPARATE commits or one JOINED commit."""
    cart = json.loads(request.body)
    Entry.objects.create(ref=cart["ref"])
    send = _shared_session.post
    for name in (STOCK, PAYMENT):
        post: Callable[..., Any] = partial(tx.http, name, send) if kind == JOINED else send
        post(f"{_JOB.urls[name]}/{kind}", json=cart, timeout=_TIMEOUT_S).raise_for_status()
    return JsonResponse({})


@atomic(key="Idempotency-Key")
def keyed_checkout(request: HttpRequest) -> HttpResponse:
    """Place the drill's order, which also has a key, a call of a participant, and a delay before the commit."""
    cart = {"ref": request.GET["order"], STOCK: int(request.GET["item"])}
    Entry.objects.create(ref=cart["ref"])
    tx.call("points", {"ref": cart["ref"]})
    with _create_session() as session:
        for name in (PAYMENT, STOCK):
            url = f"{_JOB.urls[name]}/{JOINED}"
            tx.http(name, session.post, url, json=cart, timeout=float(request.GET["timeout_s"]))
    time.sleep(float(request.GET["pause_s"]))
    return HttpResponse(status=201)


# Each checkout has one attempt, because retries would hide the failures that the benchmark and the drill count.
if _JOB.service == ORDERS:
    urlpatterns = [
        path(f"{ORDERS}/{SEPARATE}", transaction.atomic(checkout), {"kind": SEPARATE}),
        path(f"{ORDERS}/{JOINED}", atomic(attempts=1)(checkout), {"kind": JOINED}),
        path(f"{ORDERS}/keyed", keyed_checkout),
    ]
else:
    urlpatterns = [
        path(f"{_JOB.service}/{SEPARATE}", transaction.atomic(sell)),
        path(f"{_JOB.service}/{JOINED}", atomic(join=True)(sell)),
    ]
urlpatterns.append(path("health", lambda request: HttpResponse()))
