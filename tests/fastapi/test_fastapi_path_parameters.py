"""A FastAPI path can use the names of the parameters of raftcoord's dependencies."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any

import pytest
from fastapi import Depends, FastAPI, Request
from sqlalchemy import create_engine, orm

from raftcoord.fastapi import Client, Session, adopt, atomic, attach
from tests.support.new_process import NewProcess

HEADER = {
    "name": "Idempotency-Key",
    "in": "header",
    "required": False,
    "description": "Required. A new random value for each request, and the same value for its retries.",
}
SCHEMA = {
    "anyOf": [{"type": "string"}, {"type": "null"}],
    "title": HEADER["name"],
    "description": HEADER["description"],
}


def renew(names: list[str]) -> list[Any]:
    """Return the responses to a request, its retry and a second request, and the parameters in the OpenAPI document."""
    from fastapi.testclient import TestClient  # its deprecation warning would be an error in pytest

    def get_session() -> Iterator[Session]:
        with orm.Session(engine) as session:
            yield adopt(session, client)

    os.environ["RAFTCOORD_URL"] = "none"
    Path("shop.db").touch()
    engine = attach(create_engine("sqlite:///shop.db"), "shop", shared=True)
    app = FastAPI()
    path = "".join(f"/{{{name}}}" for name in names)
    calls = []

    @app.post(path)
    @atomic(key="Idempotency-Key", scope=lambda: "alice")
    def view(http: Request, session: Annotated[Session, Depends(get_session)]) -> int:
        calls.append(http.path_params)
        return len(calls)

    with Client.from_env(resources={"shop": "sqlite:///shop.db"}) as client, TestClient(app) as browser:
        responses = [browser.post("/A" * len(names), headers={"Idempotency-Key": key}).json() for key in "112"]
    assert calls[0] == dict.fromkeys(names, "A")
    return [responses, app.openapi()["paths"][path]["post"]["parameters"]]


@pytest.mark.slow("imports FastAPI in two processes")
def test_path_can_contain_key(in_new_process: NewProcess) -> None:
    expected = [[1, 1, 2], [HEADER | {"schema": SCHEMA}]]
    assert in_new_process(renew, ["key"]) == expected
    other_names = ["request", "response", "user", "content", "tasks", "to_close"]
    assert in_new_process(renew, other_names) == expected
