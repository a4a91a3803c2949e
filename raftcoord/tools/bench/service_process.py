"""One Django service of ``bench services``, under gunicorn. Its argument is a ``ServicePlan`` in JSON."""

import json
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from raftcoord.processes import daemon

ORDERS, STOCK, PAYMENT = NAMES = ("orders", "stock", "payment")
SEPARATE, JOINED = "separate", "joined"
_PROCESSES: Final = 2
_TIMEOUT_S: Final = 10

urlpatterns: list[Any] = []


class ServicePlan(NamedTuple):
    """The configuration of one service.

    ``listener`` is an inherited socket descriptor, ``ports`` maps service names to ports, and ``database`` is an entry
    for Django's DATABASES.
    """

    name: str
    listener: int
    ports: dict[str, int]
    threads: int
    cluster_url: str
    database: dict[str, Any]


def _create_application(plan: ServicePlan) -> Any:
    from django.conf import settings
    from django.core.wsgi import get_wsgi_application

    settings.configure(
        ROOT_URLCONF=__name__,
        ALLOWED_HOSTS=["127.0.0.1"],
        SECRET_KEY="unused",
        INSTALLED_APPS=["raftcoord.django"],
        DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "CONN_MAX_AGE": None, **plan.database}},
        RAFTCOORD={"URL": plan.cluster_url, "DATABASES": {"default": plan.name}},
        LOGGING_CONFIG=None,  # Django's own configuration would hide the errors
    )
    application = get_wsgi_application()
    urlpatterns.extend(_build_url_patterns(plan))
    return application


def _build_url_patterns(plan: ServicePlan) -> list[Any]:
    import requests
    from django.db import models, transaction
    from django.http import JsonResponse
    from django.urls import path

    from raftcoord.django import atomic, tx

    class Item(models.Model):  # type: ignore[misc]
        sold = models.IntegerField()

        class Meta:
            app_label, db_table = "bench", "items"

    class Entry(models.Model):  # type: ignore[misc]
        ref = models.TextField()

        class Meta:
            app_label, db_table = "bench", "entries"

    http = requests.Session()
    http.trust_env = False
    http.mount("http://", requests.adapters.HTTPAdapter(pool_maxsize=plan.threads))

    def reserve_item(request: Any) -> Any:
        cart = json.loads(request.body)
        Item.objects.filter(id=cart[plan.name]).update(sold=models.F("sold") + 1)
        Entry.objects.create(ref=cart["ref"])
        return JsonResponse({})

    def checkout(request: Any, kind: str) -> Any:
        cart = json.loads(request.body)
        Entry.objects.create(ref=cart["ref"])
        for name in (STOCK, PAYMENT):
            post: Callable[..., Any] = partial(tx.http, name, http.post) if kind == JOINED else http.post
            post(f"http://127.0.0.1:{plan.ports[name]}/{kind}", json=cart, timeout=_TIMEOUT_S).raise_for_status()
        return JsonResponse({})

    if plan.name != ORDERS:
        return [path(SEPARATE, transaction.atomic(reserve_item)), path(JOINED, atomic(join=True)(reserve_item))]
    views = {SEPARATE: transaction.atomic(checkout), JOINED: atomic(attempts=1)(checkout)}  # retries hide failures
    return [path(kind, view, {"kind": kind}) for kind, view in views.items()]


def _run_gunicorn(plan: ServicePlan) -> None:
    from gunicorn.app.base import BaseApplication  # type: ignore[import-untyped]

    class Server(BaseApplication):  # type: ignore[misc]
        def load_config(self) -> None:
            self.cfg.set("bind", f"fd://{plan.listener}")
            self.cfg.set("workers", _PROCESSES)
            self.cfg.set("threads", plan.threads)
            self.cfg.set("loglevel", "warning")
            if "control_socket_disable" in self.cfg.settings:  # do not overwrite another gunicorn's socket
                self.cfg.set("control_socket_disable", True)

        def load(self) -> Any:
            return _create_application(plan)

    daemon.exit_with_parent()
    Server().run()


if __name__ == "__main__":
    _run_gunicorn(ServicePlan(*json.loads(sys.argv[1])))
