"""Views replay the responses in recorded rows of ``rc_keys``."""

import os
import time
from contextlib import closing
from typing import Any
from urllib.parse import urlsplit

import psycopg
import pytest

import raftcoord
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import PostgreSqlBank
from tests.support.keys import uuid_for
from tests.support.new_process import NewProcess

CREATE = """
CREATE TABLE raftcoord.rc_keys (
    request_key varchar(255) NOT NULL, scope varchar(255) NOT NULL, fingerprint varchar(64) NOT NULL,
    txid varchar(32) NOT NULL, result text, at_ms bigint NOT NULL, due_ms bigint NOT NULL, operation text,
    PRIMARY KEY (request_key, scope), UNIQUE (due_ms, txid)
)
"""
INSERT = """
INSERT INTO raftcoord.rc_keys
VALUES (%(request_key)s, %(scope)s, %(fingerprint)s, %(txid)s, %(result)s, %(at_ms)s, %(due_ms)s, %(operation)s)
"""
ROWS = [
    {
        "request_key": "a",
        "scope": "ann",
        "fingerprint": "d45147e041d83104f88bf9b1864731d1b7e17ea6f316a460481d41982948683f",
        "txid": "01a2e60bdd85738dbfc071e2a4cab13f",
        "result": (
            "94a57475706c65ccc894a46c69737493a57475706c65ae636f6e74656e742d6c656e677468a13593a57475706c65ac636f6e7465"
            "6e742d74797065b06170706c69636174696f6e2f6a736f6e93a57475706c65b24964656d706f74656e742d52657175657374b064"
            "663438303038626631313938393265c4055b2261225d"
        ),
        "operation": "HTTP request df48008bf119892ecec0a790501ce307165e69ecc9b58da8150eff1e4c990298",
    },
    {
        "request_key": "a",
        "scope": "",
        "fingerprint": "cd08d0f0e353a7a158321d3b43de179c039f55fd4741af5268b5ceb02c447c1d",
        "txid": "01a2e60bdf6b738dbfc071e382c5a44f",
        "result": (
            "94a57475706c65ccc893a46c69737493a57475706c65ac436f6e74656e742d54797065b06170706c69636174696f6e2f6a736f6e"
            "93a57475706c65b24964656d706f74656e742d52657175657374b031363764646434353539643531396137c4055b2261225d"
        ),
        "operation": "HTTP request 167ddd4559d519a714fc65c4121c8dc31eac92d880848d23fb4ca31b8a3e5741",
    },
    {
        "request_key": "a/form",
        "scope": "",
        "fingerprint": "218d24cc795b823765282c27d18836205348170519bc10b98e237316f279c2ce",
        "txid": "01a2e60bdf7c738dbfc071e460c0975f",
        "result": (
            "94a57475706c65ccc893a46c69737493a57475706c65ac436f6e74656e742d54797065b06170706c69636174696f6e2f6a736f6e"
            "93a57475706c65b24964656d706f74656e742d52657175657374b032373864613765656336313961633731c4055b2261225d"
        ),
        "operation": "HTTP request 278da7eec619ac713035ea2c4e88ef8d5d00ba7ff53f99666477fdf1c456f447",
    },
]
"""Recorded rows for the key "a": of the FastAPI endpoint, the Django view and the Django form. Each body is ["a"]."""
RETENTION_MS = 7 * 24 * 3600 * 1000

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


@pytest.mark.slow("it starts two frameworks")
def test_recorded_responses_are_replayed(in_new_process: NewProcess, postgresql: DatabaseServer) -> None:
    now_ms = int(time.time() * 1000)
    times = {"at_ms": now_ms, "due_ms": now_ms + RETENTION_MS}  # the recorded times would expire
    with closing(PostgreSqlBank(postgresql)) as bank:
        with psycopg.connect(bank.url) as connection:
            connection.execute(CREATE)
            connection.cursor().executemany(INSERT, [row | times for row in ROWS])
        assert in_new_process(post, bank.url, ["a", new := uuid_for("b")]) == ["a"] * 3 + [f"a {new}"] * 3
