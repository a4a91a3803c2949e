"""Places a burst of orders, prints "idle" when their tasks have run, and exits at the end of its input.

Arguments: "django" or "client", the options as JSON, the resource's name and its URL.
"""

import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import urlsplit

from raftcoord import Client, limits, step, task

limits.SPARE_CONNECTION_MS = 300
kind, options, name, url = sys.argv[1], json.loads(sys.argv[2]), sys.argv[3], sys.argv[4]
together, mails = threading.Barrier(4), threading.Semaphore(0)


@step
def charge(key: str) -> None:
    together.wait(60)


@charge.undo
def refund(key: str, _: None) -> None:
    pass


@task
def mail(key: str) -> None:
    if kind == "django":
        connection.ensure_connection()
    mails.release()


def order(tx: Any) -> None:
    tx.step(charge)
    tx.after_commit(mail)


if kind == "django":
    import django
    from django.conf import settings
    from django.db import connection

    parts = urlsplit(url)
    database = {"NAME": parts.path[1:], "USER": parts.username, "HOST": parts.hostname, "PORT": parts.port}
    settings.configure(
        INSTALLED_APPS=["raftcoord.django"],
        DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "CONN_MAX_AGE": None, **database}},
        RAFTCOORD={"DATABASES": {"default": name}, **options},
    )
    django.setup()
    from raftcoord.django import atomic, tx

    def request(_: int) -> None:
        atomic(timeout=60)(order)(tx)
        connection.close()
else:
    client = Client.from_env(resources={name: url}, **options)

    def request(_: int) -> None:
        client.run(order, timeout=60)


with ThreadPoolExecutor(4) as pool:
    for _ in pool.map(request, range(8)):
        assert not options.get("worker", options.get("WORKER", kind == "django")) or mails.acquire(timeout=60)
print("idle", flush=True)
sys.stdin.read()
