"""The keys and responses that a view has stored are replayed after an upgrade, and after a rollback."""

import os
from contextlib import closing
from typing import Any
from urllib.parse import urlsplit

import pytest

import raftcoord
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import PostgreSqlBank
from tests.releases.pairs import Pair

urlpatterns: list[Any] = []


def post_to_django(url: str, keys: list[str]) -> list[Any]:
    import django
    from django.conf import settings
    from django.http import JsonResponse
    from django.test import Client
    from django.urls import path

    from raftcoord.django import atomic, form_key

    def buy(request: Any) -> Any:
        return JsonResponse(keys, safe=False)

    parts = urlsplit(url)
    server = {"HOST": parts.hostname, "PORT": parts.port, "USER": parts.username, "NAME": parts.path[1:]}
    settings.configure(
        INSTALLED_APPS=["raftcoord.django"],
        DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **server}},
        ROOT_URLCONF=__name__,
        ALLOWED_HOSTS=["testserver"],
        SECRET_KEY="test",
    )
    django.setup()
    urlpatterns.extend([path("api", atomic(key="Idempotency-Key")(buy)), path("form", atomic(key=form_key)(buy))])
    return [
        Client().post(page, {"item": "tea", "idempotency_key": key + page}, headers={"Idempotency-Key": key}).json()
        for key in keys
        for page in ("/api", "/form")
    ]


def post_to_fastapi(url: str, keys: list[str]) -> list[Any]:
    from fastapi import FastAPI
    from fastapi.testclient import TestClient
    from sqlalchemy import create_engine
    from sqlalchemy.orm import sessionmaker

    from raftcoord.fastapi import Session, atomic, attach

    def buy(session: Session, order: dict[str, str]) -> list[str]:
        return keys

    engine = attach(create_engine(url.replace("postgresql:", "postgresql+psycopg:")), "default")
    with raftcoord.Client.from_env(resources={"default": url}) as client:
        sessions = sessionmaker(engine, class_=Session, client=client)
        (app := FastAPI()).post("/")(atomic(sessions, key="Idempotency-Key", scope=lambda: "ann")(buy))
        return [
            TestClient(app).post("/", json={"item": "tea"}, headers={"Idempotency-Key": key}).json() for key in keys
        ]


def post(url: str, keys: list[str]) -> list[str]:
    """Return the sorted responses of three views. Each names the keys of the process that ran the view."""
    os.environ["RAFTCOORD_URL"] = "none"
    return sorted(" ".join(each) for each in [*post_to_fastapi(url, keys), *post_to_django(url, keys)])


@pytest.mark.slow("it starts three programs")
def test_each_release_replays_responses_of_the_other(pair: Pair, postgresql: DatabaseServer) -> None:
    with closing(PostgreSqlBank(postgresql)) as bank:
        assert pair.run(post, bank.url, ["a"], is_earlier=True) == ["a"] * 3
        assert pair.run(post, bank.url, ["a", "b"], is_earlier=False) == ["a"] * 3 + ["a b"] * 3
        assert pair.run(post, bank.url, ["b"], is_earlier=True) == ["a b"] * 3
