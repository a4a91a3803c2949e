"""The views of the drill's three Django services. Like an application, they use only raftcoord's public API."""

import time

import requests
from django.conf import settings
from django.db import connection
from django.http import HttpRequest, HttpResponse
from django.urls import path

from raftcoord.django import atomic, tx


def _record_order(request: HttpRequest) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO entries (order_id) VALUES (%s)", [int(request.GET["order"])])


@atomic(key="Idempotency-Key")
def checkout(request: HttpRequest) -> HttpResponse:
    """Place an order. It has one attempt, because retries would hide the failures that the drill counts."""
    _record_order(request)
    tx.call("points", {"order": int(request.GET["order"])})
    with requests.Session() as session:
        session.trust_env = False  # a proxy in the environment must not receive these calls
        for service in ("payment", "stock"):
            url = f"{settings.GATEWAY_URL}/{service}"
            tx.http(service, session.post, url, params=request.GET.dict(), timeout=float(request.GET["timeout_s"]))
    time.sleep(float(request.GET["pause_s"]))
    return HttpResponse(status=201)


@atomic(join=True)
def pay(request: HttpRequest) -> HttpResponse:
    """Record the order's payment."""
    _record_order(request)
    return HttpResponse()


@atomic(join=True)
def take(request: HttpRequest) -> HttpResponse:
    """Sell one item. Its row stays locked until the caller ends."""
    with connection.cursor() as cursor:
        cursor.execute("UPDATE items SET sold = sold + 1 WHERE id = %s", [int(request.GET["item"])])
    _record_order(request)
    return HttpResponse()


urlpatterns = [
    path("orders", checkout),
    path("payment", pay),
    path("stock", take),
    path("health", lambda request: HttpResponse()),
]
