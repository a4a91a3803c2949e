"""One process of a Django site, in this release or the previous one. The argument is its settings as JSON.

Each line of input is a key, TENANT/KEY, or a number of sessions, and gets one line of output.
"""

import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from io import BytesIO
from types import SimpleNamespace
from typing import Any
from uuid import NAMESPACE_URL, uuid5

import django
from django.conf import settings
from django.db import connection
from django.http import HttpResponse
from django.test import RequestFactory

from raftcoord.django import atomic, step, tx

KEY = "Idempotency-Key"


def send_each_kind(key: str) -> list[tuple[int, bool]]:
    """For each placement, caller and kind of body: the status, and whether the response is a replay."""
    from rest_framework.decorators import api_view, parser_classes
    from rest_framework.parsers import FileUploadParser, FormParser, JSONParser, MultiPartParser

    def rest(view: Any) -> Any:
        return api_view(["POST", "PUT"])(
            parser_classes([JSONParser, FormParser, MultiPartParser, FileUploadParser])(view)
        )

    def view(request: Any) -> Any:
        return HttpResponse(status=201)

    keyed = atomic(key=KEY, timeout=60)
    scoped = [atomic(key=KEY, timeout=60, scope=scope)(view) for scope in (lambda _: "north", lambda _: None)]
    if connection.schema_name:
        request, placed = RequestFactory().post("/", headers={KEY: key}), keyed(view)
        if key.startswith("partner"):  # the name is a user's, and only REST framework can read it
            request._force_auth_user, connection.schema_name = SimpleNamespace(pk=connection.schema_name), ""
            placed = keyed(rest(view))
        response = placed(request)
        return [(response.status_code, response.has_header("Idempotent-Replayed"))]
    found: list[tuple[int, bool]] = []
    for placed in (keyed(view), rest(keyed(view)), keyed(rest(view)), *scoped):
        for user in (None, SimpleNamespace(pk=1, is_active=True), SimpleNamespace(is_active=True)):
            factory = RequestFactory(headers={"Authorization": "token", "Cookie": "sessionid=1", "Host": "a.test"})
            for request in (
                factory.post("/?b=1&a=2", '{"b": 9.50, "a": 1}', "application/json"),
                factory.post("/", {"a": "1", "csrfmiddlewaretoken": "x", "file": BytesIO(b"text")}),
                factory.put("/", "b=1&a=2", "application/x-www-form-urlencoded"),
                factory.post("/", "a,b", "text/csv", headers={"Content-Disposition": "attachment; filename=a"}),
            ):
                request.META["HTTP_IDEMPOTENCY_KEY"] = str(uuid5(NAMESPACE_URL, f"{key}{len(found)}"))
                request.user, request._dont_enforce_csrf_checks = user, True
                response = placed(request)
                found.append((response.status_code, response.has_header("Idempotent-Replayed")))
    return sorted(set(found))


def fill_the_pool(sessions: int) -> list[int]:
    """Call a step in each of that many transactions, while all of them are open."""
    charge, all_open = step(name="charge")(lambda key, cents: cents), threading.Barrier(sessions)
    charge.undo(lambda key, cents: None)

    @atomic(key=str, timeout=60)
    def buy(cents: int) -> int:
        all_open.wait(60)
        return tx.step(charge, cents)

    with ThreadPoolExecutor(sessions) as pool:
        return list(pool.map(buy, range(sessions)))


if __name__ == "__main__":
    rest_settings = {"UNAUTHENTICATED_USER": None}
    settings.configure(INSTALLED_APPS=["raftcoord.django"], REST_FRAMEWORK=rest_settings, **json.loads(sys.argv[1]))
    django.setup()
    for line in sys.stdin:
        connection.schema_name, _, given = line.strip().rpartition("/")  # as in django-tenants
        print(json.dumps(fill_the_pool(int(given)) if given.isdigit() else send_each_kind(given)), flush=True)
