"""``python -P keyed_site.py FILE TEXT...``: a Django and a FastAPI site whose home is the SQLite file FILE.

For each TEXT, it sends one request of each kind with that text in its body, and prints a JSON line with the responses.
The name of a kind is also its key. The files in stored_keys/ are dumps of the tables after a run with the text "tea".
"""

import json
import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import django
from django.conf import settings
from django.http import HttpResponse
from django.test import RequestFactory
from fastapi import FastAPI, Header, Request, UploadFile
from fastapi.testclient import TestClient
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker

import raftcoord.django
import raftcoord.fastapi
from raftcoord import Client, testing

KEY = "Idempotency-Key"
RANDOM_KEY = "7b0c1c0e-5a3e-4d55-9c1f-2f6d0a8b9e41"
MULTIPART = "multipart/form-data; boundary=B"

Responses = Iterator[tuple[str, Any]]


def make_bodies(text: str) -> dict[str, tuple[str, str]]:
    """Return the content type and the body of each kind of request."""

    def upload(name: str) -> str:
        return (
            '--B\r\nContent-Disposition: form-data; name="note"\r\n\r\nfragile\r\n'
            f'--B\r\nContent-Disposition: form-data; name="file"; filename="{name}"\r\n\r\n{text}\r\n--B--\r\n'
        )

    return {
        "json": ("application/json", f'{{"price": 9.50, "item": "{text}"}}'),
        "form": ("application/x-www-form-urlencoded", f"item={text}&csrfmiddlewaretoken=x"),
        "path": (MULTIPART, upload("scans/a.txt")),
        "entity": (MULTIPART, upload("a&amp;b.txt")),
    }


def send_to_django(text: str) -> Responses:
    from rest_framework.decorators import api_view

    def view(request: Any) -> Any:
        for file in request.FILES.values():
            file.close()
        return HttpResponse("done")

    def send(placed: Any, key: str, body: tuple[str, str], user: Any, **headers: str) -> tuple[str, Any]:
        request = RequestFactory().generic("POST", "/?b=1&a=2", body[1], body[0], headers={KEY: key, **headers})
        request.user, request._dont_enforce_csrf_checks = user, True
        return key, placed(request)

    keyed, rest, bodies = raftcoord.django.atomic(key=KEY, timeout=60), api_view(["POST"]), make_bodies(text)
    for place, placed in {"django": keyed(view), "rest": rest(keyed(view)), "outside": keyed(rest(view))}.items():
        for kind, body in bodies.items():
            yield send(placed, f"{place}-{kind}", body, SimpleNamespace(pk=1, is_active=True))
        yield send(placed, f"{place}-anonymous", bodies["json"], None, Cookie="sessionid=1")
    yield send(keyed(view), "django-api-key", bodies["json"], None, **{"X-API-Key": "partner"})
    # A user without a pk has no scope by default. The site passes `scope` only if the text ends with "+scope".
    scoped = raftcoord.django.atomic(key=KEY, timeout=60, scope=(lambda _: "partner") if "+scope" in text else None)
    partner = SimpleNamespace(is_authenticated=True)
    yield send(scoped(view), "django-partner", bodies["json"], partner, Authorization="token")


def send_to_fastapi(client: Client, url: str, text: str) -> Responses:
    def user_id(user: str | None = Header(None)) -> str | None:
        return user

    app, bodies = FastAPI(), make_bodies(text)
    engine = raftcoord.fastapi.attach(create_engine(url), "default")
    sessions = sessionmaker(engine, class_=raftcoord.fastapi.Session, client=client, timeout=60)

    @app.post("/raw")
    @raftcoord.fastapi.atomic(sessions, key=KEY, scope=user_id)
    def raw(session: Any, request: Request) -> str:
        return "done"

    @app.post("/upload")
    @raftcoord.fastapi.atomic(sessions, key=KEY, scope=user_id)
    def upload(session: Any, file: UploadFile) -> str:
        file.file.close()
        return "done"

    def send(path: str, key: str, body: tuple[str, str], **headers: str) -> tuple[str, Any]:
        return key, web.post(f"{path}?b=1&a=2", content=body[1], headers={KEY: key, "Content-Type": body[0], **headers})

    with TestClient(app) as web:
        for kind, body in bodies.items():
            yield send("/raw", f"fastapi-{kind}", body, user="1")
        yield send("/raw", "fastapi-large", make_bodies(text * 700_000)["path"], user="1")
        yield send("/upload", "fastapi-upload", bodies["path"], user="1")
        yield send("/raw", "fastapi-anonymous", bodies["json"], Authorization="token")
        for key in ("fastapi-api-key", RANDOM_KEY):
            yield send("/raw", key, bodies["json"], **{"X-API-Key": "partner"})


def describe(response: Any) -> str:
    if response.status_code != 200:
        return str(response.status_code)
    assert response.content.strip(b'"') == b"done"
    assert "Idempotent-Request" not in response.headers
    return "replayed" if "Idempotent-Replayed" in response.headers else "ran"


def main(file: str, *texts: str) -> None:
    url = f"sqlite:///{file}"
    with testing.cluster({"default": url}) as cluster, Client.from_config(cluster.config) as client:
        settings.configure(
            INSTALLED_APPS=["raftcoord.django"],
            DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": file}},
            RAFTCOORD={"CONFIG": str(cluster.config.path), "WORKER": False},
            REST_FRAMEWORK={"UNAUTHENTICATED_USER": None},
        )
        django.setup()
        for text in texts:
            responses = [*send_to_django(text), *send_to_fastapi(client, url, text)]
            print(json.dumps({key: describe(response) for key, response in responses}))


if __name__ == "__main__":
    main(*sys.argv[1:])
