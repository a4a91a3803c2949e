"""The reasons that raftcoord writes into the ledger name fields, types and constraints, but no value of the payload."""

import asyncio
import dataclasses
import enum
from contextlib import closing
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal
from uuid import UUID

import msgspec
import psycopg
import pydantic
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import create_async_engine

import raftcoord.testing
from raftcoord.databases.error_descriptions import describe_error
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Prepare
from raftcoord.participants.interface.outages import DatabaseBusy
from raftcoord.participants.interface.votes import failure_vote, refusal_vote
from raftcoord.participants.payloads.typed import VoteNo, make_payload_reader
from raftcoord.participants.steps import RemoteStep
from raftcoord.types import TxId
from tests.databases.banks import new_database

SECRET = "x4242"


class Brand(enum.Enum):
    VISA = "visa"


LIBRARIES: dict[str, Any] = {
    "dataclass": lambda kind: dataclasses.make_dataclass("Charge", [("card", kind)]),
    "pydantic dataclass": lambda kind: pydantic.dataclasses.dataclass(LIBRARIES["dataclass"](kind)),
    "pydantic": lambda kind: pydantic.create_model("Charge", card=(kind, ...)),
    "msgspec": lambda kind: msgspec.defstruct("Charge", [("card", kind)]),
}


def refuse(kind: type, sent: Any) -> str:
    with pytest.raises(VoteNo) as refused:
        make_payload_reader(kind)(sent)
    assert "4242" not in str(refused.value)
    return str(refused.value)


@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize(
    ("kind", "value"),
    [
        *((kind, SECRET) for kind in (int, Decimal, UUID, Brand, Literal["visa"], list[int], int | None)),
        (str, 4242),
        (Literal[1], 4242),
        (tuple[int, int], [4242]),
        (dict[str, int], {SECRET: SECRET}),
    ],
    ids=str,
)
def test_invalid_value_is_not_quoted(library: str, kind: Any, value: Any) -> None:
    assert "card" in refuse(LIBRARIES[library](kind), {"card": value})


@pytest.mark.parametrize("library", LIBRARIES)
def test_key_that_is_no_name_is_not_quoted(library: str) -> None:
    assert "***" in refuse(LIBRARIES[library](int), {"card": 1, "4242 4242": 1})


def test_union_tag_is_not_quoted() -> None:
    card, cash = (pydantic.create_model(name, kind=(Literal[name], ...)) for name in ("card", "cash"))
    model = LIBRARIES["pydantic"](Annotated[card | cash, pydantic.Field(discriminator="kind")])
    assert "card: Invalid value (union_tag_invalid)" in refuse(model, {"card": {"kind": SECRET}})
    card, cash = (msgspec.defstruct(name, [], tag=name) for name in ("card", "cash"))
    assert "$.card.type" in refuse(LIBRARIES["msgspec"](card | cash), {"card": {"type": SECRET}})


def test_limit_is_named_even_if_it_equals_the_value() -> None:
    assert "greater than 0" in refuse(LIBRARIES["pydantic"](pydantic.PositiveInt), {"card": 0})
    assert "<= 5" in refuse(LIBRARIES["msgspec"](list[Annotated[int, msgspec.Meta(le=5)]]), {"card": [5, 4242]})


def test_validators_message_is_only_logged(caplog: pytest.LogCaptureFixture) -> None:
    def parse(card: str) -> int:
        return int(card.replace(" ", ""))

    namespace = {"__post_init__": lambda self: parse(self.card)}
    dataclass = dataclasses.make_dataclass("Charge", [("card", str)], namespace=namespace)
    caplog.set_level("INFO")
    for kind in (
        dataclass,
        pydantic.dataclasses.dataclass(dataclasses.make_dataclass("Charge", [("card", str)], namespace=namespace)),
        msgspec.defstruct("Charge", [("card", str)], namespace=namespace),
        LIBRARIES["pydantic"](Annotated[str, pydantic.AfterValidator(parse)]),
    ):
        order = dataclasses.make_dataclass("Order", [("charge", kind | None)])
        with pytest.raises(VoteNo) as refused:
            make_payload_reader(order)({"charge": {"card": "x 42 42"}})
        caplog.clear()
        reason = str(refusal_vote(refused.value, "cards").reason)
        assert reason.startswith("charge")
        assert "42" not in reason
        assert SECRET in caplog.text


def test_validators_refusal_is_sent_whole() -> None:
    def check(card: str) -> None:
        raise VoteNo("the card has expired")

    model = LIBRARIES["pydantic"](Annotated[str, pydantic.AfterValidator(check)])
    assert refuse(model, {"card": SECRET}) == "the card has expired"


class Cards(DatabaseParticipant):
    """The payload is the statement that ``reserve`` runs."""

    schema: tuple[str, ...] = (
        "CREATE TABLE cards (number VARCHAR(9), cents INT NOT NULL, CONSTRAINT one_number UNIQUE (number), "
        "CONSTRAINT is_positive CHECK (cents > 0))",
        f"INSERT INTO cards VALUES ('{SECRET}', 1)",
    )

    def reserve(self, db: Any, statement: str) -> None:
        db.cursor().execute(statement)

    def confirm(self, db: Any, statement: str) -> None: ...

    def cancel(self, db: Any, statement: str) -> None: ...


def vote(participant: Any, payload: Any) -> str:
    ((_, reply),) = participant.run([Prepare(TxId.new(), payload, 2**50)])
    reason = str(getattr(reply, "reason", reply))
    assert "4242" not in reason
    return reason


@pytest.mark.parametrize(
    "server", ["sqlite", "postgresql", "mariadb", pytest.param("mysql", marks=pytest.mark.nightly)]
)
def test_database_error_is_named_without_values(
    server: str, request: pytest.FixtureRequest, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    url = f"sqlite:///{tmp_path}/cards.db"
    if server != "sqlite":
        url = request.getfixturevalue(server).create_database(new_database())
    with closing(Cards("cards", url)) as cards:
        assert "number" in vote(cards, f"INSERT INTO cards VALUES ('{SECRET}', 1)")
        assert "cents" in vote(cards, "INSERT INTO cards VALUES ('y4242', NULL)")
        assert "is_positive" in vote(cards, "INSERT INTO cards VALUES ('y4242', -4242)")
        assert "table does not exist" in vote(cards, "INSERT INTO missing VALUES (4242)") or server == "sqlite"
        assert "see the log" in vote(cards, f"{SECRET} FROM cards")
    assert SECRET in caplog.text


@pytest.mark.parametrize(
    "driver",
    [
        "postgresql+psycopg",
        "postgresql+asyncpg",
        "mysql+pymysql",
        *(pytest.param(each, marks=pytest.mark.nightly) for each in ("mysql+mysqlconnector", "mysql+asyncmy")),
    ],
)
def test_violation_is_found_inside_an_orms_error(driver: str, request: pytest.FixtureRequest) -> None:
    server = request.getfixturevalue("postgresql" if driver.startswith("postgresql") else "mariadb")
    url = sqlalchemy.make_url(server.create_database(new_database())).set(drivername=driver)

    def insert_twice(connection: sqlalchemy.Connection) -> None:
        for statement in (*Cards.schema, Cards.schema[-1]):
            connection.exec_driver_sql(statement)

    async def run() -> None:
        if "async" in driver:
            async with create_async_engine(url, poolclass=sqlalchemy.NullPool).connect() as asynchronous:
                await asynchronous.run_sync(insert_twice)
        else:
            with sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool).connect() as connection:
                insert_twice(connection)

    with pytest.raises(sqlalchemy.exc.IntegrityError) as violated:
        asyncio.run(run())
    reason = failure_vote("reserve", "cards", violated.value).reason
    assert "one_number" in reason
    assert SECRET not in reason


class DeferredCards(Cards):
    schema = (
        "CREATE TABLE cards (number TEXT, CONSTRAINT one_number UNIQUE (number) DEFERRABLE INITIALLY DEFERRED)",
        "CREATE FUNCTION block() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no %', NEW.number; END $$",
        "CREATE CONSTRAINT TRIGGER b AFTER UPDATE ON cards INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION block()",
        f"INSERT INTO cards VALUES ('{SECRET}')",
    )


def test_deferred_violation_is_named_without_values(postgresql: Any) -> None:
    with closing(DeferredCards("cards", postgresql.create_database(new_database()))) as cards:
        assert 'unique constraint "one_number"' in vote(cards, f"INSERT INTO cards VALUES ('{SECRET}')")
        assert "P0001" in vote(cards, "UPDATE cards SET number = 'y4242'")


@pytest.mark.parametrize("server", ["postgresql", "mariadb"])
def test_raised_message_is_not_quoted_with_a_standard_code(server: str, request: pytest.FixtureRequest) -> None:
    statement = {
        "postgresql": f"DO $$ BEGIN RAISE '{SECRET}' USING ERRCODE = '42501'; END $$",
        "mariadb": f"SIGNAL SQLSTATE '42000' SET MYSQL_ERRNO = 1142, MESSAGE_TEXT = '{SECRET}'",
    }[server]
    with closing(Cards("cards", request.getfixturevalue(server).create_database(new_database()))) as cards:
        assert "permission denied" in vote(cards, statement)


@pytest.mark.cluster
def test_deferred_triggers_message_reaches_the_program_but_not_the_ledger(postgresql: Any) -> None:
    url = postgresql.create_database(new_database())
    with psycopg.connect(url, autocommit=True) as connection:
        for statement in DeferredCards.schema:
            connection.execute(statement)
    with raftcoord.testing.cluster({"cards": url}) as cluster, cluster.client() as client, psycopg.connect(url) as db:

        def update(tx: Any) -> Any:
            tx.enlist(db, "cards").execute("UPDATE cards SET number = 'y4242'")
            return tx.txid  # the outcome is recorded only if the program has read the txid

        with pytest.raises(raftcoord.Aborted, match="no y4242") as aborted:
            client.run(update)
        reason = str(client.status(aborted.value.txid).reason)
    assert "P0001" in reason
    assert "y4242" not in reason


@pytest.mark.parametrize(
    ("function", "words"),
    [(lambda card: {}[card], "failed with KeyError"), (lambda card: {card: {1: card}}, "key of type int")],
)
@pytest.mark.parametrize("is_step", [False, True])
def test_failure_is_named_without_values(tmp_path: Path, function: Any, words: str, is_step: bool) -> None:
    methods = {"do" if is_step else "reserve": lambda self, first, card: function(card), "undo": lambda *_: None}
    kind = type("Failing", (RemoteStep if is_step else Cards,), methods)
    with closing(kind("cards", f"sqlite:///{tmp_path}/cards.db")) as cards:
        assert words in vote(cards, SECRET)


def test_parameters_of_a_blocked_statement_are_not_quoted(tmp_path: Path) -> None:
    def reserve(self: Any, db: Any, card: str) -> None:
        engine = sqlalchemy.create_engine(url, connect_args={"timeout": 0}, poolclass=sqlalchemy.NullPool)
        with engine.begin() as second:  # it waits for the function's own transaction
            second.exec_driver_sql("INSERT INTO cards VALUES (?, 1)", (card,))

    url = f"sqlite:///{tmp_path}/cards.db"
    cards = type("Blocked", (Cards,), {"reserve": reserve})("cards", url)
    with closing(cards), pytest.raises(DatabaseBusy, match="lock wait has timed out") as busy:
        cards.prepare(TxId.new(), "y4242")
    assert "y4242" not in str(busy.value)
    assert describe_error(busy.value) == str(busy.value)


def test_returned_text_is_not_quoted(tmp_path: Path) -> None:
    kind = type("Returning", (Cards,), {"reserve": lambda self, db, card: card})
    with closing(kind("cards", f"sqlite:///{tmp_path}/cards.db")) as cards:
        assert "got a value of type str" in vote(cards, SECRET)
