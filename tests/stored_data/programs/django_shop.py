"""Sends one request with a key to a Django view, and prints the response and whether the view ran.

The database is the only resource of a cluster.yaml, and must be a SQLite file.
"""

import json
from typing import Any
from uuid import uuid4

import django
from django.conf import settings
from django.core.management import call_command
from django.http import HttpRequest, JsonResponse
from django.test import Client
from django.urls import path

from raftcoord.config import Config
from raftcoord.django import atomic

KEY = "6f1c1f0e-5d0b-4c57-9a53-0c2b7d1e8a44"
urlpatterns: list[Any] = []
orders: list[str] = []


def buy(request: HttpRequest) -> JsonResponse:
    orders.append(str(uuid4()))
    body = {"order": orders[-1], **json.loads(request.body)}
    return JsonResponse(body, status=201, headers={"Location": f"/orders/{orders[-1]}"})


def main(config: str) -> None:
    (home,) = Config.load(config).resources
    settings.configure(
        ALLOWED_HOSTS=["testserver"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": home.url().removeprefix("sqlite:///")}},
        INSTALLED_APPS=["raftcoord.django"],
        RAFTCOORD={"CONFIG": config, "DATABASES": {"default": home.name}, "WORKER": False},
        ROOT_URLCONF=__name__,
        SECRET_KEY="recorded",
    )
    django.setup()
    urlpatterns.append(path("orders", atomic(key="Idempotency-Key", timeout=60)(buy)))
    call_command("migrate", verbosity=0)
    response = Client().post("/orders?shop=1", '{"item": "tea"}', "application/json", headers={"Idempotency-Key": KEY})
    received = [response.status_code, response.headers.get("Location"), response.content.decode()]
    print(json.dumps({"has_run": bool(orders), "response": received}))
