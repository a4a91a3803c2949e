"""The second phase gets exactly what the first phase got and returned, in any signature, even after a restart."""

import asyncio
import copy
import functools
import itertools
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import msgpack
import msgspec
import pydantic
import pytest

import raftcoord.testing
from raftcoord._internal.env import wall_ms
from raftcoord.errors import AbortCause, LocalProtocolError
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.interface import Abort, Commit, Participant, ParticipantFailed, Prepare
from raftcoord.participants.steps import DatabaseStep, RemoteStep
from raftcoord.types import TxId, Vote
from tests.support.until import until

NEVER_MS = 1 << 47
BASES = (DatabaseParticipant, DatabaseStep, RemoteStep)
every_base = pytest.mark.parametrize("base", BASES)


def make(base: Any, directory: Path, seen: list[Any], returns: Any = None, **members: Any) -> Any:
    """Return a participant with asynchronous functions that append their arguments to ``seen``.

    The first one ruins its payload.
    """

    async def first(self: Any, _: Any, payload: Any) -> Any:
        await asyncio.sleep(0)
        seen.append(copy.deepcopy(payload))
        (payload if isinstance(payload, dict) else getattr(payload, "__dict__", {})).clear()
        return returns

    async def second(self: Any, _: Any, payload: Any, returned: Any) -> None:
        await asyncio.sleep(0)
        seen.extend([payload, returned])

    functions = {"reserve": first, "do": first, "confirm": second, "cancel": second, "undo": second}
    return type("Shop", (base,), functions | members)("shop", f"sqlite:///{directory}/shop.db")


def both_phases(base: Any, directory: Path, sent: Any, returns: Any = None, **members: Any) -> list[Any]:
    """Return the payloads of both phases, and the result that the second one got, with a restart in between."""
    seen, txid = list[Any](), TxId.new()
    with closing(make(base, directory, seen, returns, **members)) as shop:
        ((_, vote),) = shop.run([Prepare(txid, sent, NEVER_MS)])
        assert isinstance(vote, Vote)
        assert vote, vote.reason
    with closing(make(base, directory, seen, **members)) as shop:
        assert shop.prepare(txid, dict(reversed(sent.items()))) == vote
        shop.abort(txid)
    return seen


@every_base
def test_payload_and_result_keep_dict_key_order(base: Any, tmp_path: Path) -> None:
    amounts = {"tea-shop": 900, "bakery": {"z": 1, "a": 2}}
    assert list(map(repr, both_phases(base, tmp_path, amounts, amounts))) == [repr(amounts)] * 3


class Size(Enum):
    LARGE = "L"


@dataclass
class Line:
    price: Decimal
    id: UUID = field(default_factory=uuid4)


@dataclass
class Parcel:
    lines: list[Line]
    size: Size
    day: date
    cents: int = 3
    number: int = field(init=False)

    def __post_init__(self) -> None:
        self.cents *= 100
        self.number = next(NUMBERS)
        self.file = Path(self.size.value)  # cannot be stored


NUMBERS = itertools.count()


class ParcelModel(pydantic.BaseModel, extra="forbid", strict=True):
    lines: list[Line]
    size: Size
    day: date
    id: UUID = pydantic.Field(default_factory=uuid4)
    site: pydantic.HttpUrl = pydantic.HttpUrl("https://example.com/")
    _secret: UUID = pydantic.PrivateAttr(default_factory=uuid4)


class ParcelStruct(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    lines: list[Line]
    size: Size
    day: date
    id: UUID = msgspec.field(default_factory=uuid4)


@every_base
@pytest.mark.parametrize("kind", [Parcel, ParcelModel, ParcelStruct])
def test_typed_payload_keeps_its_generated_values(base: Any, kind: type, tmp_path: Path) -> None:
    sent = {"lines": [{"price": "1.50"}], "size": "L", "day": "2030-01-02"}
    first, second, _ = both_phases(base, tmp_path, sent, payload=kind)
    assert (first.lines[0].price, first.size, first.day) == (Decimal("1.50"), Size.LARGE, date(2030, 1, 2))
    assert second == first
    assert getattr(second, "__dict__", None) == getattr(first, "__dict__", None)


class Pair(NamedTuple):
    left: int
    right: bytes


class Receipt(pydantic.BaseModel):
    total: Decimal


RESULTS = {
    "fee": Decimal("0.30"),
    "ids": (1, (2, uuid4())),
    "at": datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
    "line": Line(Decimal(1)),
    "receipt": Receipt(total=Decimal("2.0")),
    "struct": ParcelStruct([], Size.LARGE, date(2030, 1, 2)),
    "pair": Pair(1, b"\xff"),
    "looks like a snapshot": ["Decimal", "1"],
}


@every_base
@pytest.mark.parametrize(
    "result", [RESULTS, RESULTS["line"], (1, "a"), Decimal("0.30")], ids=lambda each: type(each).__name__
)
def test_result_keeps_its_types(base: Any, result: Any, tmp_path: Path) -> None:
    assert repr(both_phases(base, tmp_path, {}, result)[2]) == repr(result)


def test_undo_receives_unserializable_result(tmp_path: Path) -> None:
    seen, txid, charge = list[Any](), TxId.new(), object()
    with closing(make(RemoteStep, tmp_path, seen, charge)) as step:
        with pytest.raises(ParticipantFailed, match=r"do\(\) .* returned a value that cannot be sent"):
            step.prepare(txid, {})
        assert step.prepared() == (txid,)
        step.abort(txid)
    assert seen[2] is charge


def test_participant_votes_no_if_result_class_is_not_top_level(tmp_path: Path) -> None:
    @dataclass
    class Local:
        number: int

    with closing(make(DatabaseParticipant, tmp_path, [], Local(1))) as shop:
        assert "define its class at the top level" in shop.prepare(TxId.new(), {}).reason


# -- other releases


@dataclass
class Order:
    seat: str


@dataclass
class WithDefault:
    seat: str
    currency: str = "EUR"


@dataclass
class WithoutDefault:
    seat: str
    currency: str


def as_released(directory: Path, payload: Any, result: Any) -> None:
    """Give the prepared branch the text that release 0.2.0 wrote."""
    with closing(sqlite3.connect(directory / "shop.db")) as database, database:
        text = f"{msgpack.packb(payload).hex()}:{msgpack.packb(result).hex()}"
        database.execute("UPDATE raftcoord_branches SET payload = ?", [text])


@every_base
@pytest.mark.parametrize("kind", [None, WithDefault])
def test_branch_from_previous_release_finishes(base: Any, kind: Any, tmp_path: Path) -> None:
    seen, txid, sent = list[Any](), TxId.new(), {"seat": "A1", "currency": "USD"}
    with closing(make(base, tmp_path, seen, payload=kind)) as shop:
        shop.prepare(txid, sent)
        as_released(tmp_path, dict(sorted(sent.items())), [{"id": 7}] if base is RemoteStep else {"id": 7})
        assert shop.prepare(txid, sent) == Vote.yes({"id": 7})
        shop.abort(txid)
    assert seen[1:] == [kind(**sent) if kind else sent, {"id": 7}]


@every_base
@pytest.mark.parametrize("is_old_row", [False, True])
def test_incompatible_stored_payload_is_reported(base: Any, is_old_row: bool, tmp_path: Path) -> None:
    seen, txid = list[Any](), TxId.new()
    with closing(make(base, tmp_path, seen, payload=Order)) as shop:
        assert shop.prepare(txid, {"seat": "A1"})
    if is_old_row:
        as_released(tmp_path, {"seat": "A1"}, [None] if base is RemoteStep else None)
    with closing(make(base, tmp_path, seen, payload=WithoutDefault)) as shop:
        assert shop.prepare(txid, {"seat": "A1"}), "a no would get no abort"
        with pytest.raises(
            ParticipantFailed, match=r"stored payload .*'currency' is missing.* Give new fields a default"
        ):
            shop.abort(txid)
    with closing(make(base, tmp_path, seen, payload=WithDefault)) as shop:
        shop.abort(txid)
    assert seen[1:] == [WithDefault("A1", "EUR"), None]


# -- signatures

GOT: list[Any] = []


def passing_on(function: Callable[..., None]) -> Callable[..., None]:
    return functools.wraps(function)(lambda *arguments, **keywords: function(*arguments, **keywords))


def adding_a_cursor(function: Callable[..., None]) -> Callable[..., None]:
    return functools.wraps(function)(lambda self, connection, payload: function(self, connection, payload, "cursor"))


@pytest.mark.parametrize(
    ("confirm", "expected"),
    [
        (lambda self, connection, order, parcel: GOT.append(parcel), {"id": 1}),
        (lambda self, connection, order, parcel=None: GOT.append(parcel), {"id": 1}),
        (lambda self, connection, order, *, result=None: GOT.append(result), {"id": 1}),
        (lambda self, connection, order, *, parcel: GOT.append(parcel), {"id": 1}),
        (lambda self, connection, order, notify=None, result=None: GOT.append((notify, result)), (None, {"id": 1})),
        (lambda self, connection, order, notify=True: GOT.append(notify), True),
        (lambda self, *arguments: GOT.append(len(arguments)), 2),
        (passing_on(lambda self, connection, order, parcel: GOT.append(parcel)), {"id": 1}),
        (adding_a_cursor(lambda self, connection, order, cursor: GOT.append(cursor)), "cursor"),
    ],
)
def test_confirm_receives_result_according_to_its_signature(confirm: Any, expected: Any, tmp_path: Path) -> None:
    txid = TxId.new()
    GOT.clear()
    with closing(make(DatabaseParticipant, tmp_path, [], {"id": 1}, confirm=confirm)) as shop:
        replies = shop.run([Prepare(txid, {}, NEVER_MS), Commit(txid)])
    assert ([reply for _, reply in replies], GOT) == ([Vote.yes({"id": 1}), None], [expected])


def generator(self: Any, connection: Any, payload: Any) -> Any:
    yield


@every_base
@pytest.mark.parametrize("wrong", [lambda self, payload: None, lambda self, a, b, c, d: None, generator, None])
def test_invalid_function_is_refused_at_startup(base: Any, wrong: Any, tmp_path: Path) -> None:
    for names in ("reserve", "do"), ("cancel", "undo"):
        with pytest.raises(LocalProtocolError, match=r"does not match|contains `yield`|is not a function"):
            make(base, tmp_path, [], **dict.fromkeys(names, wrong))


# -- causes


@every_base
def test_no_vote_has_cause_and_code(base: Any, tmp_path: Path) -> None:
    def first(self: Any, _: Any, payload: Any) -> None:
        raise VoteNo("card declined, try again later", "declined", cause=AbortCause(payload))

    with closing(make(base, tmp_path, [], reserve=first, do=first)) as shop:
        for cause in AbortCause.VOTED_NO, AbortCause.UNAVAILABLE:
            expected = Vote.no("card declined, try again later", "declined", cause=cause)
            ((_, reply),) = shop.run([Prepare(TxId.new(), cause.value, NEVER_MS)])
            stays_prepared = base is RemoteStep and cause.retryable
            assert (reply.vote if stays_prepared else reply) == expected
        assert shop.run([Prepare(TxId.new(), "x", 1)])[0][1].cause is AbortCause.NO_ANSWER
        txid = TxId.new()
        assert shop.run([Abort(txid), Prepare(txid, "x", NEVER_MS)])[1][1].cause is AbortCause.DECIDED_ELSEWHERE


@every_base
def test_prepare_on_locked_database_votes_no_with_cause_unavailable(
    base: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftcoord.participants.sql.statements._LOCK_WAIT_MS", 1)
    with closing(make(base, tmp_path, [])) as shop, closing(sqlite3.connect(tmp_path / "shop.db")) as other:
        other.execute("BEGIN IMMEDIATE")
        replies = list(shop.run([Prepare(TxId.new(), {}, wall_ms() + 300)]))
        ((_, vote),) = until(lambda: replies or shop.run([]))
    assert vote.cause is AbortCause.UNAVAILABLE
    assert vote.reason.endswith("try again later")


# -- through a node


class Charge(pydantic.BaseModel, extra="forbid", strict=True):
    amount: Decimal
    proof: bytes = b""


class Asynchronous(Participant):
    """A participant from scratch whose methods are all asynchronous."""

    def __init__(self) -> None:
        self.calls: list[str] = []

    async def identity(self) -> str:  # type: ignore[override]
        return "ab" * 16

    async def join(self, cluster: str) -> None:  # type: ignore[override]
        self.calls.append("join")

    async def prepare(self, txid: TxId, payload: Any) -> Vote:  # type: ignore[override]
        return Vote.yes(Line(Decimal("0.30"), UUID(int=1)))

    async def commit(self, txid: TxId) -> None:  # type: ignore[override]
        self.calls.append("commit")

    async def abort(self, txid: TxId) -> None:  # type: ignore[override]
        self.calls.append("abort")

    async def prepared(self) -> Any:  # type: ignore[override]
        return ()


def test_typed_values_and_async_methods_work_end_to_end(tmp_path: Path) -> None:
    seen, scratch = list[Any](), Asynchronous()
    charges = [Charge(amount=Decimal("19.99")), Charge(amount=Decimal("0.10"), proof=b"\xff")]
    shop = make(RemoteStep, tmp_path, seen, {"fee": Decimal("0.30")}, payload=Charge)
    with closing(shop), raftcoord.testing.cluster() as cluster, cluster.client() as client:
        cluster.serve(shop, "shop")
        cluster.serve(scratch, "scratch")
        with client.transaction(timeout=120) as tx:
            assert tx.call("shop", charges[0]) == {"fee": "0.30"}
            assert tx.call("scratch", None) == {"price": "0.30", "id": str(UUID(int=1))}
        assert client.submit({"shop": charges[1]})
        assert client.saga({"shop": charges[1]})
        assert not client.saga({"scratch": None, "shop": {"amount": True}}, wait="completed")
        until(lambda: sorted(scratch.calls) == ["abort", "commit", "join"])
        cluster.settle()
        scratch.commit = lambda: None  # type: ignore[assignment,method-assign,misc]
        with pytest.raises(LocalProtocolError, match="does not match its parameters"):
            cluster.serve(scratch, "other")
    authorized = [charges[0], charges[1], charges[1]]
    assert sorted(seen, key=repr) == sorted([*authorized, *authorized, *[{"fee": Decimal("0.30")}] * 3], key=repr)


@every_base
@pytest.mark.parametrize("failure", ["cancelled task", "undecodable file name"])
def test_unusual_exception_fails_only_its_own_call(
    base: Any, failure: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("CRITICAL", "raftcoord")  # pytest-xdist cannot send a captured log that contains a surrogate
    name, undone = b"caf\xe9.csv".decode(errors="surrogateescape"), list[str]()

    async def fail() -> None:
        if failure == "undecodable file name":
            raise OSError(f"cannot read {name}")
        task = asyncio.create_task(asyncio.sleep(60))
        task.cancel()
        await task

    async def first(self: Any, _: Any, payload: str) -> None:
        if payload == "refuse":
            raise VoteNo(f"{name} is missing", "missing")
        if payload == "fail":
            await fail()

    async def second(self: Any, _: Any, payload: str, result: Any) -> None:
        undone.append(payload)
        if undone.count("accept") == 1 and payload == "accept":
            await fail()

    shop = make(base, tmp_path, [], reserve=first, do=first, cancel=second, undo=second)
    with closing(shop), raftcoord.testing.cluster() as cluster, cluster.client() as client:
        cluster.serve(shop, "shop")
        assert client.submit({"shop": "fail"}).cause is AbortCause.PARTICIPANT_FAILED
        refused = client.submit({"shop": "refuse"})
        assert (refused.cause, refused.code) == (AbortCause.VOTED_NO, "missing")
        with suppress(LookupError), client.transaction(timeout=120) as tx:
            tx.call("shop", "accept")
            raise LookupError
        until(lambda: undone.count("accept") == 2, "the second phase is retried")
