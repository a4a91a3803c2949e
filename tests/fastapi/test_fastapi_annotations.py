"""A FastAPI dependency shares the endpoint's session, even if an annotation names a class that is not imported."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated, Any

import pytest
from fastapi import Depends, FastAPI
from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker

from raftcoord import testing
from raftcoord.fastapi import Session, atomic, attach
from tests.support.new_process import NewProcess

if TYPE_CHECKING:
    from decimal import Decimal


sessions = sessionmaker(class_=Session)


def get_session() -> Iterator[Session]:
    with sessions() as session:
        yield session


def take_fee(session: Annotated[Session, Depends(get_session)]) -> None:
    session.execute(text("INSERT INTO accounts VALUES ('fee', 1)"))


def take_typed_fee(session: Annotated[Session, Depends(get_session)]) -> Decimal | None:
    take_fee(session)


def buy(session: Session, fee: None = Depends(take_fee)) -> None:
    session.execute(text("INSERT INTO accounts VALUES ('order', 1)"))


def buy_with_typed_dependency(session: Session, fee: None = Depends(take_typed_fee)) -> None:
    buy(session)


def buy_with_typed_parameter(session: Session, fee: Decimal | None = Depends(take_fee)) -> None:  # noqa: B008
    buy(session)


def post(url: str, endpoint: str) -> list[str]:
    from fastapi.testclient import TestClient

    (app := FastAPI()).post("/")(atomic(sessions)(globals()[endpoint]))
    engine = attach(create_engine(url.replace("postgresql:", "postgresql+psycopg:")), "shop")
    with testing.cluster({"shop": url}) as cluster, cluster.client() as client, engine.connect() as connection:
        sessions.configure(bind=engine, client=client)
        TestClient(app).post("/").raise_for_status()
        return sorted(connection.scalars(text("SELECT name FROM accounts WHERE amount = 1")))


@pytest.mark.slow("it starts three programs")
def test_write_of_dependency_commits_with_endpoint(in_new_process: NewProcess, postgresql: Any) -> None:
    both = ["fee", "order"]
    assert in_new_process(post, postgresql, "buy_with_typed_dependency") == both
    assert in_new_process(post, postgresql, "buy_with_typed_parameter") == both
    assert in_new_process(post, postgresql, "buy") == both
